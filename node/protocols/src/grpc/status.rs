//! gRPC statuses of single blobs in a batch, and of downloads.

use tonic::{Code, Status};
use weir_cache::{
    grpc_status::from_error,
    origin::{Failure, Failures},
};
use weir_core::Error;
use weir_proto::rpc;

use super::resource_name::NameError;

impl From<NameError> for Status {
    fn from(error: NameError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// Converts the result for one blob of a batch to its status in the response.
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
            NotAllowed
            | RedirectNotAllowed(_)
            | Downgrade
            | NotPublic(_)
            | Purged
            | CredentialsWithheld => Code::PermissionDenied,
            Status(status) => match status.as_u16() {
                404 | 410 => Code::NotFound,
                401 | 403 | 407 | 451 => Code::PermissionDenied,
                429 => Code::ResourceExhausted,
                408 | 500.. => Code::Unavailable,
                _ => Code::Aborted,
            },
            Mismatch | NoLength | TooManyRedirects | InvalidRedirect | InvalidGzip => Code::Aborted,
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

/// Maximum number of full error messages in one batch response.
const MAX_FULL_MESSAGES: usize = 100;

/// Converts an error like [`from_error`], but shortens the messages so that thousands fit into one
/// response.
pub(crate) fn short_status(error: &Error, explained: &mut usize) -> Status {
    if matches!(error, Error::NotFound(_)) {
        return Status::new(Code::NotFound, "not found");
    }
    let status = from_error(error);
    *explained += 1;
    if *explained > MAX_FULL_MESSAGES {
        return Status::new(status.code(), "as above");
    }
    status
}
