//! Reads the refs and blobs of an instance from the nodes, with the archive as a fallback for
//! blobs.

use std::collections::HashMap;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use weir_cache::read_through::or_archived;
use weir_core::{Digest, blob::SMALL_BLOB_BYTES};
use weir_reapi::inspect::{Content, Error, Source, Target};

use super::Instance;

impl Instance {
    /// Returns a digest in the instance's keyspace, whichever keyspace the viewer named. A purged
    /// blob is reported as missing.
    fn resolve(&self, blob: Digest) -> Result<Digest, Error> {
        // A node that lags behind may still have a purged blob.
        if self.browser.state().blob_purges.contains(&blob.hash) {
            Err(Error::Missing(blob))
        } else {
            Ok(blob.within(self.space.hashed_by(blob.space.function)))
        }
    }

    fn has_archive(&self) -> bool {
        self.browser.state().archive.is_some()
    }

    /// Reads from the archive the small blobs that are not in `read` yet, and adds those that match
    /// their digest.
    async fn read_archived(&self, blobs: &[Digest], read: &mut HashMap<Digest, Bytes>) {
        let mut wanted = blobs.to_vec();
        wanted.retain(|digest| {
            (1..=SMALL_BLOB_BYTES).contains(&digest.size) && !read.contains_key(digest)
        });
        if !wanted.is_empty() && self.has_archive() {
            let archived = self.parts().archive.read_batch(&wanted).await;
            for (blob, bytes) in wanted.into_iter().zip(archived) {
                read.extend(
                    bytes
                        .ok()
                        .filter(|byte| blob.is_of(byte))
                        .map(|byte| (blob, byte)),
                );
            }
        }
    }
}

#[async_trait]
impl Source for Instance {
    async fn find(&self, name: &str) -> Result<Option<Target>, Error> {
        Ok(self.artifact_ref(name)?.map(|artifact| artifact.target()))
    }

    async fn read(&self, blobs: &[Digest]) -> Result<Vec<Bytes>, Error> {
        let blobs = blobs.iter().map(|blob| self.resolve(*blob));
        let blobs = blobs.collect::<Result<Vec<_>, _>>()?;
        let mut stored = blobs.clone();
        stored.retain(|blob| blob.size > 0);
        let mut read = self.parts().blobs.peek_batch(&stored).await;
        self.read_archived(&stored, &mut read).await;
        let mut contents = Vec::with_capacity(blobs.len());
        for blob in blobs {
            contents.push(match read.get(&blob) {
                Some(bytes) => bytes.clone(),
                // A batch read queries only the owners, and does not report why it omits a blob.
                None => {
                    let pieces: Vec<_> = self.open(blob).await?.try_collect().await?;
                    pieces.concat().into()
                }
            });
        }
        Ok(contents)
    }

    async fn open(&self, blob: Digest) -> Result<Content, Error> {
        let blob = self.resolve(blob)?;
        if blob.size == 0 {
            return Ok(stream::empty().boxed());
        }
        let on_nodes = self.parts().blobs.peek(blob).await;
        let archive = self.has_archive().then(|| self.parts().archive.clone());
        Ok(or_archived(on_nodes, archive, blob)
            .await?
            .err_into()
            .boxed())
    }
}
