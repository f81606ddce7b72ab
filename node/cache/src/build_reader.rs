//! Reads what an artifact records about its build: the outcome and the cache keys.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use tokio::sync::Semaphore;
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange},
};
use weir_metadata::RefKind;
use weir_reapi::inspect::{self, Artifact, Build, Content, Source};

use crate::directories::read_whole;

/// Artifact messages up to this size, which is about 600 dependencies, are read without a permit
/// and stay in memory for the walk of the closure.
const SMALL_MESSAGE_BYTES: u64 = 64 << 10;

/// Maximum number of larger artifacts that are read concurrently. Each takes several MiB while it
/// is read.
const MAX_CONCURRENT_LARGE_READS: usize = 4;

pub(crate) struct BuildReader {
    blobs: StoredBlobs,
    large_reads: Semaphore,
}

impl BuildReader {
    pub(crate) fn new(store: Arc<dyn BlobStore>) -> Arc<Self> {
        Arc::new(Self {
            blobs: StoredBlobs(store),
            large_reads: Semaphore::new(MAX_CONCURRENT_LARGE_READS),
        })
    }

    /// Reads the target of a ref. Also returns its bytes if it is a small message.
    pub(crate) async fn read(
        &self,
        kind: RefKind,
        target: Digest,
    ) -> Result<(Build, Option<Bytes>), Error> {
        if kind == RefKind::Blob && target.size <= SMALL_MESSAGE_BYTES {
            let message = self.blobs.read_one(target).await?;
            let artifact = Artifact::decode(target, message.clone());
            return Ok((artifact.map(Build::from).unwrap_or_default(), Some(message)));
        }
        let _permit = self.large_reads.acquire().await;
        match Build::read(&self.blobs, kind, target).await {
            Ok(build) => Ok((build, None)),
            Err(inspect::Error::Missing(blob)) => Err(Error::NotFound(blob)),
            Err(error) => Err(Error::io(
                "cannot read an artifact",
                std::io::Error::other(error),
            )),
        }
    }
}

/// Adapter that lets `inspect` read the cluster's blobs. It provides no refs.
struct StoredBlobs(Arc<dyn BlobStore>);

impl StoredBlobs {
    async fn read_one(&self, blob: Digest) -> Result<Bytes, Error> {
        if blob.is_empty_blob() {
            Ok(Bytes::new())
        } else {
            read_whole(&*self.0, blob)
                .await?
                .ok_or(Error::NotFound(blob))
        }
    }
}

#[async_trait]
impl Source for StoredBlobs {
    async fn read(&self, blobs: &[Digest]) -> Result<Vec<Bytes>, inspect::Error> {
        let mut contents = Vec::with_capacity(blobs.len());
        for blob in blobs {
            contents.push(self.read_one(*blob).await?);
        }
        Ok(contents)
    }

    async fn open(&self, blob: Digest) -> Result<Content, inspect::Error> {
        Ok(self.0.get(blob, ByteRange::ALL).await?.err_into().boxed())
    }
}
