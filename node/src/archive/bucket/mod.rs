//! The objects below the archive's prefix in an S3-compatible bucket.

use std::ops::Range;

use bytes::Bytes;
use futures::stream::BoxStream;
use weir_cluster::state::archive::BucketConfig;

/// A failed request. The text names the cause for operators, and has no credentials.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum BucketError {
    /// The bucket has responded, and has no object of this name.
    #[error("{0} is not in the bucket")]
    NotFound(String),
    #[error("{0}")]
    Failed(String),
}

pub(crate) type ObjectStream = BoxStream<'static, Result<Bytes, BucketError>>;

/// An entry of a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Object {
    /// Below the prefix, such as `packs/…`.
    pub(crate) name: String,
    pub(crate) size: u64,
}

/// A client of the bucket. Cheap to clone. Every request ends soon after the bucket stops making
/// progress.
#[derive(Clone)]
pub(crate) struct Bucket;

impl Bucket {
    /// Checks the configuration and the presence of credentials. Sends no request.
    pub(crate) async fn open(_config: &BucketConfig) -> Result<Self, BucketError> {
        Err(BucketError::Failed("SKELETON".into()))
    }

    /// A client of any store, such as `object_store::memory::InMemory`.
    #[cfg(test)]
    pub(crate) fn of(_store: std::sync::Arc<dyn object_store::ObjectStore>) -> Self {
        Self
    }

    /// Writes an object with one request.
    pub(crate) async fn put(&self, _name: &str, _buffers: Vec<Bytes>) -> Result<(), BucketError> {
        Ok(())
    }

    /// Reads an object, or a range of it, with one request.
    pub(crate) async fn get(
        &self,
        name: &str,
        _range: Option<Range<u64>>,
    ) -> Result<ObjectStream, BucketError> {
        Err(BucketError::NotFound(name.into()))
    }

    /// The objects in a directory, such as `packs`, by name.
    pub(crate) async fn list(&self, _directory: &str) -> Result<Vec<Object>, BucketError> {
        Ok(Vec::new())
    }

    /// Deletes an object, if it exists.
    pub(crate) async fn delete(&self, _name: &str) -> Result<(), BucketError> {
        Ok(())
    }
}
