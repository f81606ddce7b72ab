//! The error of copying a ref or an action result from a source.

use weir_core::Error;

use super::{closure_builder::ClosureError, sources::SourceError};

/// Error of a copy, classified by whether a retry may help. The message is meant for logs.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    /// The source or the cluster failed.
    #[error("{0}")]
    Transient(String),
    /// Something is missing, malformed, purged or over a limit.
    #[error("{0}")]
    Permanent(String),
}

impl From<SourceError> for CopyError {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::NotFound(_) => Self::Permanent(error.to_string()),
            SourceError::Failed(cause) => Self::Transient(cause),
        }
    }
}

impl From<Error> for CopyError {
    fn from(error: Error) -> Self {
        match error {
            Error::Invalid(_) | Error::Mismatch { .. } => Self::Permanent(error.to_string()),
            _ => Self::Transient(error.to_string()),
        }
    }
}

/// Converts an error from building a closure whose blobs were just copied.
impl From<ClosureError> for CopyError {
    fn from(error: ClosureError) -> Self {
        match error {
            ClosureError::TargetAbsent(blob) => Self::Transient(format!("blob {blob} was lost")),
            ClosureError::Purged(blob) => Self::Permanent(format!("blob {blob} is purged")),
            ClosureError::NotADirectory(blob) => {
                Self::Permanent(format!("blob {blob} is not a directory"))
            }
            ClosureError::Store(error) => error.into(),
        }
    }
}
