//! The ways in which a download fails.

use std::{fmt, io, time::Duration};

use http::StatusCode;
use weir_core::types::units::exact_bytes;

use super::{Location, STALL_TIMEOUT, guard::MAX_REDIRECTS};

/// Maximum number of failures that one error message lists.
const MAX_LISTED_FAILURES: usize = 8;

/// The reason why a download from one location failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    #[error("the URL is not in downloads.allow")]
    NotAllowed,
    #[error("it redirects to a URL on {0} that is not in downloads.allow")]
    RedirectNotAllowed(String),
    #[error("it redirects from HTTPS to HTTP")]
    Downgrade,
    #[error("it redirects more than {MAX_REDIRECTS} times")]
    TooManyRedirects,
    #[error("it redirects without a valid HTTP URL")]
    InvalidRedirect,
    #[error("{0} has no public address, and none in an address range of downloads.allow")]
    NotPublic(String),
    #[error("cannot reach {origin}: {cause}")]
    Unreachable { origin: String, cause: String },
    #[error("the response is {0}")]
    Status(StatusCode),
    #[error("the origin sent nothing for {} seconds", STALL_TIMEOUT.as_secs())]
    Stalled,
    #[error("the download took longer than its timeout of {0:?}")]
    TimedOut(Duration),
    #[error("the response broke off after {0} bytes")]
    Truncated(u64),
    #[error("the response has no length, so it cannot be checked for truncation; give a checksum")]
    NoLength,
    #[error("the file is larger than {} (downloads.max_size)", exact_bytes(*.0))]
    TooLarge(u64),
    /// The message omits the actual hash, which would let a caller fetch a file whose content it
    /// does not know.
    #[error("the file does not match checksum.sri")]
    Mismatch,
    #[error("the file is purged from this cache")]
    Purged,
    #[error("cannot use a temporary file: {0}")]
    Spool(String),
    #[error("the response has Content-Encoding: gzip, but is not valid gzip")]
    InvalidGzip,
    #[error("it redirects to another origin, which gets no credentials; give a checksum")]
    CredentialsWithheld,
}

impl Failure {
    pub(crate) fn spool(error: io::Error) -> Self {
        Self::Spool(error.to_string())
    }

    /// `true` if the same request may succeed a moment later.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Status(status) => matches!(status.as_u16(), 408 | 429 | 500 | 502..=504),
            _ => matches!(self, Self::Unreachable { .. } | Self::Truncated(_)),
        }
    }
}

/// The last failure of each location that was tried.
#[derive(Clone, Default, Debug)]
pub struct Failures(Vec<Attempt>);

#[derive(Clone, Debug)]
struct Attempt {
    index: usize,
    /// The location's URL, without user information and query.
    url: String,
    failure: Failure,
}

impl Failures {
    pub(crate) fn of(location: &Location, failure: Failure) -> Self {
        let mut failures = Self::default();
        failures.set(location, failure);
        failures
    }

    pub(super) fn set(&mut self, location: &Location, failure: Failure) {
        let index = location.index;
        let url = format!("{location:.256}");
        self.0.retain(|attempt| attempt.index != index);
        self.0.push(Attempt {
            index,
            url,
            failure,
        });
    }

    /// Returns the most informative failure, with the index of its URI in the request. Locations
    /// that are not allowed or do not have the file rank last, since a list of mirrors usually has
    /// some.
    pub fn main(&self) -> Option<(usize, &Failure)> {
        let main = self.0.iter().min_by_key(|attempt| match attempt.failure {
            Failure::NotAllowed => 2,
            Failure::Status(StatusCode::NOT_FOUND) => 1,
            _ => 0,
        });
        main.map(|attempt| (attempt.index, &attempt.failure))
    }
}

impl fmt::Display for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for Attempt { url, failure, .. } in self.0.iter().take(MAX_LISTED_FAILURES) {
            write!(f, "{separator}{url}: {failure}")?;
            separator = "; ";
        }
        match self.0.len().saturating_sub(MAX_LISTED_FAILURES) {
            0 => Ok(()),
            more => write!(f, "; and {more} more"),
        }
    }
}
