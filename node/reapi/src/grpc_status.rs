//! gRPC status codes of this crate's errors.

use tonic::Status;

use crate::{digest::InvalidDigest, inspect};

impl From<inspect::Error> for Status {
    fn from(error: inspect::Error) -> Self {
        use inspect::Error::{Missing, NotFound, Unavailable, Unreadable};
        match error {
            Missing(_) | NotFound(_) => Self::not_found(error.to_string()),
            Unreadable(reason) => Self::failed_precondition(reason),
            Unavailable(reason) => Self::unavailable(reason),
        }
    }
}

impl From<InvalidDigest> for Status {
    fn from(error: InvalidDigest) -> Self {
        Self::invalid_argument(error.to_string())
    }
}
