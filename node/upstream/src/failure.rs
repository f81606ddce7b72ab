//! Failures of calls to an upstream, classified by what they indicate about its health.

use std::fmt::Display;

use tonic::{Code, Status};
use weir_cache::sources::{ABSENT_KEY, Miss, SourceError};
use weir_core::{Digest, types::printable::printable};
use weir_proto::UNCONFIRMED_KEY;

/// Maximum number of characters retained from an upstream's error message.
const MESSAGE_CHARS: usize = 300;

#[derive(Clone, Debug, thiserror::Error)]
#[error("{cause}")]
pub(super) struct Failure {
    pub(super) kind: Kind,
    pub(super) cause: String,
    /// For [`Kind::NotFound`], whether the absence is confirmed, if the response states that.
    pub(super) miss: Option<Miss>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    NotFound,
    /// The upstream does not have this service. A bb-remote-asset without a fetcher reports its
    /// misses in this way.
    Unsupported,
    /// The upstream rejects the instance name itself.
    UnknownInstance,
    /// The upstream rejects something else in the request, such as its digest function.
    Invalid,
    /// The upstream does not allow this cluster to read in this instance.
    Denied,
    /// The connection failed, or the server is unavailable. Another attempt may succeed.
    Interrupted,
    Timeout,
    /// Any other error of the server, or a malformed response.
    Rejected,
    /// Nothing was sent: the credentials are unusable, or the breaker is open.
    Unsent,
}

impl Failure {
    pub(super) fn new(kind: Kind, cause: impl Display) -> Self {
        let cause: String = cause.to_string().chars().take(MESSAGE_CHARS).collect();
        let cause = printable(&cause).into_owned();
        Self {
            kind,
            cause,
            miss: None,
        }
    }

    pub(super) fn malformed(fault: impl Display) -> Self {
        Self::new(Kind::Rejected, format!("malformed response: {fault}"))
    }

    /// Returns `true` if other requests would fail too. Clients choose what is requested, so no
    /// other kind of failure may make the upstream unavailable to everybody.
    pub(super) fn is_outage(&self) -> bool {
        matches!(self.kind, Kind::Interrupted | Kind::Timeout)
    }

    /// Returns `true` if the server did not respond.
    pub(super) fn is_no_response(&self) -> bool {
        self.is_outage() || self.kind == Kind::Unsent
    }

    pub(super) fn is_miss(&self) -> bool {
        matches!(self.kind, Kind::NotFound | Kind::Unsupported)
    }

    pub(super) fn for_blob(&self, blob: Digest) -> SourceError {
        match self.kind {
            Kind::NotFound => SourceError::NotFound(blob),
            _ => self.clone().into(),
        }
    }
}

/// Returns `true` if a status says that the server does not have the requested instance.
///
/// The protocol has no code for that, so the wording of buildbox-casd and Buildbarn decides.
pub(super) fn rejects_instance(status: &Status) -> bool {
    let message = status.message().to_ascii_lowercase();
    (status.code() == Code::InvalidArgument || storage_code(status) == Some("InvalidArgument"))
        && ["invalid instance name", "unknown instance name"]
            .iter()
            .any(|phrase| message.contains(phrase))
}

/// Returns the name of the code with which bb-remote-asset's storage has responded. That server
/// reports every such error with the code of an ordinary miss, and quotes it in the message.
fn storage_code(status: &Status) -> Option<&str> {
    let (_, quoted) = status
        .message()
        .split_once(" failed with: rpc error: code = ")?;
    quoted.split(' ').next()
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let kind = match status.code() {
            _ if rejects_instance(&status) => Kind::UnknownInstance,
            Code::NotFound | Code::Unimplemented
                if storage_code(&status).is_some_and(|code| code != "NotFound") =>
            {
                Kind::Rejected
            }
            Code::NotFound => Kind::NotFound,
            Code::Unimplemented => Kind::Unsupported,
            Code::InvalidArgument | Code::FailedPrecondition => Kind::Invalid,
            Code::PermissionDenied | Code::Unauthenticated => Kind::Denied,
            Code::Unavailable => Kind::Interrupted,
            Code::DeadlineExceeded => Kind::Timeout,
            _ => Kind::Rejected,
        };
        let failure = match status.message() {
            "" => Self::new(kind, format!("{:?}", status.code())),
            message => Self::new(kind, format!("{:?}: {message}", status.code())),
        };
        let miss = if status.metadata().contains_key(UNCONFIRMED_KEY) {
            Some(Miss::Unconfirmed)
        } else {
            status
                .metadata()
                .contains_key(ABSENT_KEY)
                .then_some(Miss::Absent)
        };
        Self { miss, ..failure }
    }
}

impl From<Failure> for SourceError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure.cause)
    }
}
