//! Finds out whether a ref without flags is a failed build, even if only the bucket has its blobs.

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use weir_cache::sources::BlobSource;
use weir_core::Digest;
use weir_metadata::{Ref, RefFlags, RefKey, refs::artifact_name::ArtifactName};
use weir_reapi::{
    artifact::SOURCE_PREFIX,
    inspect::{Build, Content, Error, Part, Source},
};

use crate::Archive;

impl Archive {
    /// Returns the flags of a ref from the cluster or from a backup, and reads its target if that
    /// has not been inspected yet. If the target is lost, the flags do not include
    /// [`RefFlags::INSPECTED`]. An outage is an error.
    pub async fn flags_of(&self, key: &RefKey, found: &Ref) -> Result<RefFlags, Error> {
        if !found.needs_inspection(key) {
            return Ok(found.flags);
        }
        let blobs = PeekSource {
            archive: self,
            is_archived: self.state().is_archived(found),
        };
        match Build::read(&blobs, key.kind, found.value.digest).await {
            Ok(build) => Ok(found.flags | build.flags(key)),
            Err(Error::Missing(_)) => Ok(found.flags),
            Err(error) => Err(error),
        }
    }

    /// Returns the parts of a ref that contain sources. Parts that a retention rule has dropped are
    /// included, since they stay readable until they are evicted.
    pub async fn source_parts(&self, key: &RefKey, found: &Ref) -> Result<Vec<Part>, Error> {
        if key.uri.starts_with(SOURCE_PREFIX) {
            return Ok(vec![Part::Sources]);
        }
        if ArtifactName::of(key).is_none() || found.value.index_only {
            return Ok(Vec::new());
        }
        let blobs = PeekSource {
            archive: self,
            is_archived: self.state().is_archived(found),
        };
        match Build::read(&blobs, key.kind, found.value.digest).await {
            Ok(build) => Ok(build.source_parts),
            Err(Error::Missing(_)) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}

/// Reads blobs from the nodes or the archive, without counting that as a use.
struct PeekSource<'a> {
    archive: &'a Archive,
    is_archived: bool,
}

#[async_trait]
impl Source for PeekSource<'_> {
    async fn read(&self, blobs: &[Digest]) -> Result<Vec<Bytes>, Error> {
        let mut contents = Vec::with_capacity(blobs.len());
        for blob in blobs {
            let pieces: Vec<_> = self.open(*blob).await?.try_collect().await?;
            // The bucket's bytes are not verified yet.
            let bytes = Some(Bytes::from(pieces.concat())).filter(|bytes| blob.is_of(bytes));
            contents.push(bytes.ok_or(Error::Missing(*blob))?);
        }
        Ok(contents)
    }

    async fn open(&self, blob: Digest) -> Result<Content, Error> {
        if blob.is_empty_blob() {
            return Ok(stream::empty().boxed());
        }
        let retention = &self.archive.retention;
        let reader = &self.archive.reader;
        match retention.peek(blob).await {
            Err(_) if self.is_archived => {
                // A restore may have just added the archive, or may refer to packs that the
                // reader has not listed yet.
                if !reader
                    .current()
                    .await
                    .is_ok_and(|catalog| catalog.may_have(blob))
                {
                    reader
                        .refresh()
                        .await
                        .map_err(|error| Error::Unavailable(error.to_string()))?;
                }
                Ok(reader.read(blob).await?.err_into().boxed())
            }
            stored => Ok(stored?.err_into().boxed()),
        }
    }
}
