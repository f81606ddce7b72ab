//! gRPC status codes of the services' errors. The orphan rule puts them here, beside the errors.
//!
//! OK means that the operation is complete and durable. UNAVAILABLE means that it may have taken
//! effect, and that retrying is safe. Every other code means that it did not take effect.

use tonic::{Code, Status};
use weir_core::Error;
use weir_listener::listen::{admission::memory_budget::Overloaded, grpc_status::retry_later};

use crate::{
    downloads::Busy,
    error::explain,
    sources::{ABSENT_KEY, Miss},
};

/// A push whose target is absent gets NOT_FOUND: clients know this code for an absent blob, do not
/// retry without an upload, and learn that nothing happened. The tempting alternatives have other
/// meanings: FAILED_PRECONDITION belongs to Execute and UpdateActionResult, and INVALID_ARGUMENT is
/// the response to probes for the service.
impl From<crate::Error> for Status {
    fn from(error: crate::Error) -> Self {
        use crate::Error::{
            Cluster, Denied, NotResumable, OutputAbsent, Overloaded, ReleaseNotStored,
            ResultTooLarge, RootAbsent, TargetAbsent, TooLarge,
        };
        match &error {
            Cluster(error) => from_error(error),
            Denied(error) => error.clone().into(),
            Overloaded(error) => (*error).into(),
            TargetAbsent { .. } | RootAbsent(_) => Self::not_found(error.to_string()),
            // On RESOURCE_EXHAUSTED, a client may skip the release and report success.
            OutputAbsent(_) | ReleaseNotStored(_) => Self::failed_precondition(error.to_string()),
            TooLarge(_) | ResultTooLarge(_) => Self::invalid_argument(error.to_string()),
            // On this code, clients call QueryWriteStatus.
            NotResumable(_) => Self::aborted(error.to_string()),
        }
    }
}

impl From<Busy> for Status {
    fn from(error: Busy) -> Self {
        retry_later(error.to_string())
    }
}

/// Converts an error to the status for a client. Also logs it, at level ERROR if it needs an
/// operator's attention.
pub fn from_error(error: &Error) -> Status {
    match Overloaded::within(error) {
        Some(overload) => overload.into(),
        None => Status::new(code(error), explain(error)),
    }
}

fn code(error: &Error) -> Code {
    match error {
        Error::NotFound(_) => Code::NotFound,
        Error::Mismatch { .. } | Error::Invalid(_) => Code::InvalidArgument,
        Error::OutOfRange { .. } => Code::OutOfRange,
        Error::Exhausted(_) => Code::ResourceExhausted,
        Error::Corrupt(_)
        | Error::Fenced(_)
        | Error::StaleEpoch { .. }
        | Error::Unreachable { .. }
        | Error::NoQuorum(_)
        // A failed fsync leaves open whether the bytes are on disk.
        | Error::Io { .. } => Code::Unavailable,
        Error::Unsupported(_) => Code::Unimplemented,
        Error::Internal(_) => Code::Internal,
    }
}

impl Miss {
    /// Converts a miss to NOT_FOUND, with metadata that shows a mirroring cluster whether the
    /// absence is confirmed.
    pub fn into_status(self, message: impl Into<String>) -> Status {
        let mut status = Status::not_found(message);
        if self == Self::Absent {
            let value = tonic::metadata::MetadataValue::from_static("confirmed");
            status.metadata_mut().insert(ABSENT_KEY, value);
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use weir_core::{Digest, Epoch, NodeId, types::error::Mismatch};

    use super::*;

    #[test]
    fn each_error_has_its_code() {
        let digest = Digest::of(b"a");
        let mismatch = Mismatch::TooLong;
        for (error, expected) in [
            (Error::NotFound(digest), Code::NotFound),
            (Error::Mismatch { digest, mismatch }, Code::InvalidArgument),
            (Error::Invalid("no".into()), Code::InvalidArgument),
            (Error::OutOfRange { digest, offset: 2 }, Code::OutOfRange),
            (Error::Exhausted("full".into()), Code::ResourceExhausted),
            (Error::Corrupt(digest), Code::Unavailable),
            (Error::Fenced("disk".into()), Code::Unavailable),
            (
                Error::StaleEpoch {
                    theirs: Epoch(1),
                    ours: Epoch(2),
                },
                Code::Unavailable,
            ),
            (
                Error::Unreachable {
                    node: NodeId(1),
                    cause: "timeout".into(),
                },
                Code::Unavailable,
            ),
            (
                Error::io("write", io::Error::other("bad disk")),
                Code::Unavailable,
            ),
            (Error::Unsupported("new".into()), Code::Unimplemented),
            (Error::Internal("oops".into()), Code::Internal),
        ] {
            let status = from_error(&error);
            assert_eq!(status.code(), expected, "{error}");
            assert!(status.message().contains(&error.to_string()), "{status}");
        }
    }
}
