//! Conversion of errors to gRPC status codes, here and nowhere else.
//!
//! OK means done and durable. UNAVAILABLE means that it may have happened, and
//! that trying again is safe. Every other code means that it did not happen.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};
use weir_cluster::Error;
use weir_proto::rpc;

use super::resource_name::NameError;
use crate::{
    access::Denied,
    download::{Failure, Failures},
    listen::{
        admission::{calls::TooManyCalls, memory_budget::Overloaded, request::RequestError},
        instance::InstanceError,
    },
    service::{self, downloads::Busy, error::explain},
};

/// A push whose target is absent is NOT_FOUND: clients know this code for an absent blob,
/// do not retry without an upload, and learn that nothing happened. The tempting
/// alternatives have other meanings: FAILED_PRECONDITION belongs to Execute and
/// UpdateActionResult, and INVALID_ARGUMENT answers probes for the service.
impl From<service::Error> for Status {
    fn from(error: service::Error) -> Self {
        use service::Error::{
            Cluster, Denied, NotResumable, OutputAbsent, Overloaded, ResultTooLarge, RootAbsent,
            TargetAbsent, TooLarge,
        };
        match &error {
            Cluster(error) => from_error(error),
            Denied(error) => error.clone().into(),
            Overloaded(error) => (*error).into(),
            TargetAbsent { .. } | RootAbsent(_) => Self::not_found(error.to_string()),
            OutputAbsent(_) => Self::failed_precondition(error.to_string()),
            TooLarge(_) | ResultTooLarge(_) => Self::invalid_argument(error.to_string()),
            // After this code clients ask QueryWriteStatus.
            NotResumable(_) => Self::aborted(error.to_string()),
        }
    }
}

/// PERMISSION_DENIED means "you may not"; with UNAUTHENTICATED a client looks for other
/// credentials.
impl From<Denied> for Status {
    fn from(error: Denied) -> Self {
        let code = match error {
            Denied::NoRules => Code::Unavailable,
            Denied::Unauthenticated(_) => Code::Unauthenticated,
            Denied::Forbidden(_) | Denied::Insecure => Code::PermissionDenied,
        };
        Self::new(code, error.to_string())
    }
}

impl From<InstanceError> for Status {
    fn from(error: InstanceError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

impl From<NameError> for Status {
    fn from(error: NameError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

impl From<RequestError<Status>> for Status {
    fn from(error: RequestError<Status>) -> Self {
        match error {
            RequestError::Body(status) => status,
            RequestError::TooLong(error) if error.limit_bytes == 0 => {
                Self::invalid_argument("this method takes one message; start a new call")
            }
            RequestError::TooLong(error) => Self::invalid_argument(format!(
                "{error}; send less in one message, or use ByteStream"
            )),
            RequestError::Overloaded(error) => error.into(),
            RequestError::Stalled(_) => Self::aborted(error.to_string()),
            RequestError::TooSlow => Self::unavailable(error.to_string()),
        }
    }
}

/// Converts an error to the status for a client; logs it as an error if a human must look.
pub(crate) fn from_error(error: &Error) -> Status {
    Status::new(code(error), explain(error))
}

/// Converts the result of one blob in a batch.
pub(crate) fn of_blob(outcome: &Result<(), Status>) -> rpc::Status {
    match outcome {
        Ok(()) => rpc::Status::default(),
        Err(status) => rpc::Status {
            code: status.code() as i32,
            message: status.message().into(),
            details: Vec::new(),
        },
    }
}

/// Converts the failure of a download, as the Remote Asset API prescribes.
pub(crate) fn of_download(failures: &Failures) -> rpc::Status {
    use Failure::*;
    let code = failures
        .main()
        .map_or(Code::NotFound, |(_, failure)| match failure {
            NotAllowed | RedirectNotAllowed(_) | Downgrade | NotPublic(_) | Purged => {
                Code::PermissionDenied
            }
            Status(status) => match status.as_u16() {
                404 | 410 => Code::NotFound,
                401 | 403 | 407 | 451 => Code::PermissionDenied,
                429 => Code::ResourceExhausted,
                408 | 500.. => Code::Unavailable,
                _ => Code::Aborted,
            },
            Mismatch | NoLength | TooManyRedirects | InvalidRedirect => Code::Aborted,
            Unreachable { .. } | Truncated(_) => Code::Unavailable,
            Stalled | TimedOut(_) => Code::DeadlineExceeded,
            TooLarge(_) | Spool(_) => Code::ResourceExhausted,
        });
    rpc::Status {
        code: code as i32,
        message: format!("cannot download {failures}"),
        details: Vec::new(),
    }
}

/// Limit of full error messages in one batch.
const EXPLAINED: usize = 100;

/// The same as [`from_error`], with messages so short that thousands fit
/// into one answer.
pub(crate) fn short(error: &Error, explained: &mut usize) -> Status {
    if matches!(error, Error::NotFound(_)) {
        return Status::new(Code::NotFound, "not found");
    }
    let status = from_error(error);
    *explained += 1;
    if *explained > EXPLAINED {
        return Status::new(status.code(), "as above");
    }
    status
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

impl From<Overloaded> for Status {
    fn from(error: Overloaded) -> Self {
        retry_later(error.to_string())
    }
}

impl From<TooManyCalls> for Status {
    fn from(error: TooManyCalls) -> Self {
        retry_later(error.to_string())
    }
}

impl From<Busy> for Status {
    fn from(error: Busy) -> Self {
        retry_later(error.to_string())
    }
}

/// RESOURCE_EXHAUSTED with a retry delay (`RetryInfo`), which some clients respect.
fn retry_later(message: String) -> Status {
    let info = RetryInfo {
        retry_delay: prost_types::Duration::try_from(Duration::from_secs(1)).ok(),
    };
    let status = rpc::Status {
        code: Code::ResourceExhausted as i32,
        message: message.clone(),
        details: vec![prost_types::Any {
            type_url: "type.googleapis.com/google.rpc.RetryInfo".into(),
            value: info.encode_to_vec(),
        }],
    };
    let details = Bytes::from(status.encode_to_vec());
    Status::with_details(Code::ResourceExhausted, message, details)
}

/// The message `google.rpc.RetryInfo`.
#[derive(Clone, PartialEq, Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<prost_types::Duration>,
}

#[cfg(test)]
mod tests {
    use std::io;

    use weir_cluster::{Digest, Epoch, NodeId, types::error::Mismatch};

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

    #[test]
    fn overload_says_when_to_come_back() {
        let status = Status::from(Overloaded { limit_bytes: 7 });
        assert_eq!(status.code(), Code::ResourceExhausted);
        let details = rpc::Status::decode(status.details()).unwrap();
        let info = RetryInfo::decode(&details.details[0].value[..]).unwrap();
        assert_eq!(info.retry_delay.unwrap().seconds, 1);
    }
}
