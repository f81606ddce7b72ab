//! Errors of the services. Each protocol has one place where it turns them into its codes.

use weir_auth::access::Denied;
use weir_core::{Digest, types::printable::shell_word};
use weir_listener::listen::admission::memory_budget::Overloaded;
use weir_reapi::digest::InvalidDigest;

use super::publish::index_setting;

/// Error of a service call, independent of the protocol that reports it.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// An error from the store or from Raft. Invalid arguments are also reported this way, as
    /// [`weir_core::Error::Invalid`].
    #[error(transparent)]
    Cluster(weir_core::Error),

    /// The caller does not have the required permission.
    #[error(transparent)]
    Denied(#[from] Denied),

    /// The call waited too long for memory.
    #[error(transparent)]
    Overloaded(#[from] Overloaded),

    /// A blob exceeds the maximum size announced to clients.
    #[error("blob is over the limit of {0} bytes (api.max_blob_bytes, or what a node can hold)")]
    TooLarge(u64),

    /// A push refers to a blob that is not in the store.
    #[error(
        "blob {digest} is missing; upload it before the push that refers to it. If other \
         servers store the blobs and this cluster is only their index, run: \
         weir settings set refs.index_only+={}",
        shell_word(index_setting(instance))
    )]
    TargetAbsent { digest: Digest, instance: String },

    /// There is no space for a push that a rule archives, makes immutable or keeps forever.
    #[error("this push is a release, and cannot be stored because {0}; see `weir status`")]
    ReleaseNotStored(&'static str),
    /// An action result exceeds the maximum size that this node stores.
    #[error(
        "the action result is over the limit of {0} bytes; raise api.max_result_bytes, or declare \
         the outputs as a directory"
    )]
    ResultTooLarge(u64),

    /// An action result names a Tree or Directory that is not in the store.
    #[error("output directory {0} is missing; upload it before the result that refers to it")]
    OutputAbsent(Digest),

    /// The root of a tree that is to be read is not in the store.
    #[error("tree root {0} not found")]
    RootAbsent(Digest),

    /// A client resumed an upload at an offset, but the bytes before that offset are not available.
    #[error("write_offset is {0}, but the earlier bytes are not available; start at 0")]
    NotResumable(u64),
}

impl Error {
    /// Creates the error for an invalid argument.
    pub fn invalid(message: impl Into<String>) -> Self {
        weir_core::Error::Invalid(message.into()).into()
    }
}

/// Returns the message for a client about an error of the store or of Raft, including what to do.
/// Also logs the error, at level ERROR if it needs an operator's attention.
pub fn explain(error: &weir_core::Error) -> String {
    use weir_core::Error;
    match error {
        Error::Internal(_) => tracing::error!(%error, "internal error: an invariant does not hold"),
        Error::Io { source, .. } => tracing::error!(%error, %source, "a file of this node failed"),
        _ => tracing::debug!(%error, "call failed"),
    }
    match error {
        Error::NotFound(_)
        | Error::Mismatch { .. }
        | Error::Invalid(_)
        | Error::OutOfRange { .. }
        | Error::Exhausted(_)
        | Error::Unsupported(_)
        | Error::Internal(_) => error.to_string(),
        Error::Corrupt(_) => format!("{error}; it is fetched from another node, try again"),
        Error::StaleEpoch { .. } => format!("{error}; members are changing, try again"),
        Error::Fenced(_) | Error::Unreachable { .. } | Error::NoQuorum(_) => {
            format!("{error}; try again, or see `weir status`")
        }
        Error::Io { source, .. } => format!("{error}: {source}; try again, or see `weir status`"),
    }
}

impl From<weir_core::Error> for Error {
    fn from(error: weir_core::Error) -> Self {
        Overloaded::within(&error).map_or(Self::Cluster(error), Self::Overloaded)
    }
}

impl From<InvalidDigest> for Error {
    fn from(error: InvalidDigest) -> Self {
        Self::invalid(error.to_string())
    }
}
