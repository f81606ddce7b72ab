//! gRPC status codes of this crate's errors.

use tonic::Status;

use crate::{digest::InvalidDigest, inspect};

impl From<inspect::Error> for Status {
    fn from(error: inspect::Error) -> Self {
        use inspect::Error::{Missing, NotFound, Unavailable, Unreadable};
        match error {
            Missing(_) | NotFound(_) => Self::not_found(error.to_string()),
            Unreadable(why) => Self::failed_precondition(why),
            Unavailable(why) => Self::unavailable(why),
        }
    }
}

impl From<InvalidDigest> for Status {
    fn from(error: InvalidDigest) -> Self {
        Self::invalid_argument(error.to_string())
    }
}
