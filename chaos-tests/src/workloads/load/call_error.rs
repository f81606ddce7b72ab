//! Failed calls, and what their gRPC status codes mean (guarantee P12). After OK, the call took
//! effect. After UNAVAILABLE or DEADLINE_EXCEEDED, it may have. After any other code, it did not.
//!
//! A status that the client library generated is not a response, so the call may have taken effect
//! whatever the code is. The same applies to UNKNOWN and INTERNAL, which the library generates for
//! broken streams, and to CANCELLED, which it generates for its own deadline.
//!
//! A NOT_FOUND that the node marks as unconfirmed does not prove absence. It is treated as
//! UNAVAILABLE, and [`CallError::is_unconfirmed_miss`] distinguishes the two.

use std::{error::Error, fmt, iter};

use tonic::{Code, Status};
use weir_proto::UNCONFIRMED_KEY;

use crate::checkers::history::Outcome;

/// Prefix of the error message for an unconfirmed miss.
const UNCONFIRMED_MISS: &str = "unconfirmed miss";

/// The error of a call that did not return OK.
#[derive(Clone, Debug)]
pub struct CallError {
    /// Either `Failed` or `Unknown`.
    pub outcome: Outcome,
    pub code: Code,
    pub message: String,
    /// `true` if the connection closed while the request was still in the client's own queue.
    pub(crate) is_unsent: bool,
}

impl CallError {
    /// Returns `true` if the node responded with a confirmed NOT_FOUND.
    #[must_use]
    pub fn is_absence(&self) -> bool {
        self.code == Code::NotFound
    }

    /// Returns `true` if the node responded with NOT_FOUND, but marked it as unconfirmed.
    #[must_use]
    pub fn is_unconfirmed_miss(&self) -> bool {
        self.code == Code::Unavailable && self.message.starts_with(UNCONFIRMED_MISS)
    }

    /// Returns the error for one blob of a batch.
    #[must_use]
    pub(crate) fn of_blob(code: i32, message: &str) -> CallError {
        CallError::from(&Status::new(Code::from_i32(code), message))
    }
}

/// Returns `true` if the status came from a node and not from the client library. The library
/// reports a broken connection with the underlying error as the status's source.
#[must_use]
pub(crate) fn is_from_server(status: &Status) -> bool {
    status.source().is_none()
}

/// hyper reports an HTTP/2 request as canceled only if it has not begun to send it.
fn is_unsent(status: &Status) -> bool {
    iter::successors(status.source(), |&error| error.source())
        .filter_map(|error| error.downcast_ref::<hyper::Error>())
        .any(hyper::Error::is_canceled)
}

impl From<&Status> for CallError {
    fn from(status: &Status) -> CallError {
        let code = status.code();
        if code == Code::NotFound
            && let Some(reason) = status.metadata().get(UNCONFIRMED_KEY)
        {
            return CallError {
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
        CallError {
            outcome: if is_from_server(status) && !may_have_happened {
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

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.code, self.message)
    }
}

impl Error for CallError {}
