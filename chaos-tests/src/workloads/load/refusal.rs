//! Refusals, and the meaning of gRPC status codes (promise P12): OK happened,
//! UNAVAILABLE and DEADLINE_EXCEEDED may have happened, every other code did not.
//!
//! A code that was made on this side of the connection is no answer: whatever
//! it says, the call may have happened. So do UNKNOWN and INTERNAL count,
//! which the client library makes up for streams that break, and CANCELLED,
//! which it makes up for its own deadline.
//!
//! A NOT_FOUND that its node marks as unconfirmed is no proof of absence. It counts as
//! UNAVAILABLE here, and [`Refusal::is_unconfirmed_miss`] tells the two apart.

use std::{error::Error, fmt, iter};

use tonic::{Code, Status};

use crate::checkers::history::Outcome;

/// Metadata of a NOT_FOUND for which the node had no quorum, or could not read the closure.
const UNCONFIRMED_KEY: &str = "weir-unconfirmed";

/// Start of the message of such a refusal.
const UNCONFIRMED_MISS: &str = "unconfirmed miss";

/// A call that was not answered with OK.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// Failed or unknown.
    pub outcome: Outcome,
    pub code: Code,
    pub message: String,
    /// `true` if the connection closed while the request was still in the client's own queue.
    pub is_unsent: bool,
}

impl Refusal {
    /// `true` if the node answered NOT_FOUND, and nothing else.
    #[must_use]
    pub fn is_absence(&self) -> bool {
        self.code == Code::NotFound
    }

    /// `true` if the node answered NOT_FOUND, and said that it could not confirm that.
    #[must_use]
    pub fn is_unconfirmed_miss(&self) -> bool {
        self.code == Code::Unavailable && self.message.starts_with(UNCONFIRMED_MISS)
    }

    /// The refusal of one blob of a batch.
    #[must_use]
    pub fn of_blob(code: i32, message: &str) -> Refusal {
        Refusal::from(&Status::new(Code::from_i32(code), message))
    }
}

/// `true` if a node sent this status, and not the client library of this side. A
/// connection that breaks is told by the client library, with what broke it as the
/// source.
#[must_use]
pub fn is_told(status: &Status) -> bool {
    status.source().is_none()
}

/// hyper reports an HTTP/2 request as canceled only if it has not begun to send it.
fn is_unsent(status: &Status) -> bool {
    iter::successors(status.source(), |&error| error.source())
        .filter_map(|error| error.downcast_ref::<hyper::Error>())
        .any(hyper::Error::is_canceled)
}

impl From<&Status> for Refusal {
    fn from(status: &Status) -> Refusal {
        let code = status.code();
        if code == Code::NotFound
            && let Some(reason) = status.metadata().get(UNCONFIRMED_KEY)
        {
            return Refusal {
                outcome: Outcome::Unknown,
                code: Code::Unavailable,
                message: format!("{UNCONFIRMED_MISS} {reason:?}: {}", status.message()),
                is_unsent: false,
            };
        }
        let may_have_happened = matches!(
            code,
            Code::Unavailable
                | Code::DeadlineExceeded
                | Code::Cancelled
                | Code::Unknown
                | Code::Internal
        );
        Refusal {
            outcome: if is_told(status) && !may_have_happened {
                Outcome::Failed
            } else {
                Outcome::Unknown
            },
            code,
            message: status.message().to_owned(),
            is_unsent: is_unsent(status),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.code, self.message)
    }
}

impl Error for Refusal {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unconfirmed_miss_is_no_absence() {
        let mut status = Status::not_found("");
        assert!(!Refusal::from(&status).is_unconfirmed_miss());
        let reason = "no_quorum".parse().unwrap();
        status.metadata_mut().insert(UNCONFIRMED_KEY, reason);
        let refusal = Refusal::from(&status);
        assert!(refusal.is_unconfirmed_miss() && !refusal.is_absence());
    }

    #[test]
    fn codes_mean_what_is_promised() {
        for (status, expected) in [
            (Status::unavailable(""), Outcome::Unknown),
            (Status::deadline_exceeded(""), Outcome::Unknown),
            (Status::cancelled("timeout expired"), Outcome::Unknown),
            (Status::unknown("transport error"), Outcome::Unknown),
            (Status::internal("h2 protocol error"), Outcome::Unknown),
            (Status::not_found(""), Outcome::Failed),
            (Status::invalid_argument(""), Outcome::Failed),
            (Status::resource_exhausted(""), Outcome::Failed),
            (
                Status::from_error("connection reset".into()),
                Outcome::Unknown,
            ),
        ] {
            assert_eq!(Refusal::from(&status).outcome, expected, "{status}");
        }
    }
}
