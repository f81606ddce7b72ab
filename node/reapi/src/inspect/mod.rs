//! Reads the contents of artifacts and action results, for the web pages and for `weir ref`.
//!
//! All functions read from a [`Source`]: the cluster on a node, or a connection in a CLI command.
//! The data comes from clients, so sizes and depths are limited, and names are validated before
//! they are used as paths.

mod artifact;
pub mod closest;
pub mod comparison;
pub mod directory;
pub mod file_changes;
mod flags;
pub mod log;
mod outputs;
pub mod tar;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod totals;
mod walk;
pub mod yaml;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use weir_core::Digest;

pub use self::{
    artifact::{Artifact, Part, Target},
    directory::{Entry, Node, read_directory, resolve},
    flags::Build,
    outputs::Outputs,
    walk::Walk,
};

/// Limits on the total size and number of blobs in one call of [`Source::read`]. A larger blob may
/// be read alone.
pub const BATCH_BYTES: u64 = 2 << 20;
pub const BATCH_BLOBS: usize = 1_000;

pub type Content = BoxStream<'static, Result<Bytes, Error>>;

/// Read access to the refs and blobs of one instance.
#[async_trait]
pub trait Source: Send + Sync {
    /// Finds the artifact named `PROJECT/ELEMENT/KEY`. The default implementation finds none, for
    /// sources that have only blobs.
    async fn find(&self, _name: &str) -> Result<Option<Target>, Error> {
        Ok(None)
    }

    /// Reads blobs into memory, in order. Fails if one is missing.
    async fn read(&self, blobs: &[Digest]) -> Result<Vec<Bytes>, Error>;

    async fn open(&self, blob: Digest) -> Result<Content, Error>;
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("blob {0} is not in the cache: it was evicted, purged or never uploaded")]
    Missing(Digest),
    /// The artifact, part or path does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The data is malformed or exceeds a limit.
    #[error("{0}")]
    Unreadable(String),
    /// A transient failure, after which a retry may succeed.
    #[error("{0}")]
    Unavailable(String),
}

impl From<weir_core::Error> for Error {
    fn from(error: weir_core::Error) -> Self {
        match error {
            weir_core::Error::NotFound(blob) => Self::Missing(blob),
            error => Self::Unavailable(error.to_string()),
        }
    }
}

/// Reads one blob of at most `limit` bytes. `what` describes the blob in error messages.
async fn read_one(
    source: &dyn Source,
    blob: Digest,
    what: &str,
    limit: u64,
) -> Result<Bytes, Error> {
    check_size(blob, what, limit)?;
    let mut read = source.read(&[blob]).await?;
    read.pop().ok_or(Error::Missing(blob))
}

fn check_size(blob: Digest, what: &str, limit: u64) -> Result<(), Error> {
    if blob.size <= limit {
        Ok(())
    } else {
        Err(Error::Unreadable(format!(
            "{what} {blob} is over the limit of {limit} bytes"
        )))
    }
}
