//! The closures of refs, wherever their manifests are, and the order in which they are packed.

use std::collections::HashSet;

use bytes::BytesMut;
use futures::TryStreamExt;
use weir_core::{
    Digest,
    blob::{ClusterBlobs, SMALL_BLOB_BYTES, Verified, batches_by_size, put_blob},
};
use weir_reapi::{artifact, closure, digest};
use weir_service::sources::SourceError;
use weir_state::{Ref, RefKind, refs::manifest};

use super::{Archive, catalog::Catalog, writer::worse};

/// Bytes of directories that are read together.
const DIRECTORY_BATCH_BYTES: u64 = 1 << 20;

impl Archive {
    /// The blobs that an archived ref needs; none if its manifest is lost.
    pub async fn closure(&self, found: &Ref) -> anyhow::Result<Option<Vec<Digest>>> {
        let mut catalog = self.reader.current().await?;
        if found.value.manifest.is_some_and(|it| !catalog.may_have(it)) {
            catalog = self.reader.refresh().await?;
        }
        match closure_of(&*self.parts.blobs, &catalog, found).await {
            Err(SourceError::NotFound(_)) => Ok(None),
            closure => Ok(Some(closure?)),
        }
    }
}

/// The blobs that a ref needs. [`SourceError::NotFound`] only if the nodes and the archive confirm
/// that its manifest is lost. A manifest that only the archive has is stored on the nodes again.
pub(super) async fn closure_of(
    blobs: &dyn ClusterBlobs,
    catalog: &Catalog,
    found: &Ref,
) -> Result<Vec<Digest>, SourceError> {
    let mut closure = Vec::new();
    if let Some(manifest) = found.value.manifest {
        let bytes = match blobs.peek_whole(manifest).await {
            Ok(bytes) => bytes,
            Err(error) => {
                let read = async {
                    catalog
                        .open(manifest)
                        .await?
                        .try_collect::<BytesMut>()
                        .await
                };
                let bytes = read.await.map_err(|absent| worse(error, absent))?;
                let verified = Verified::check(manifest, bytes.freeze())?;
                if let Err(error) = put_blob(blobs, verified.clone()).await {
                    tracing::debug!(%error, "a manifest stays in the archive alone");
                }
                verified.into_bytes()
            }
        };
        closure = manifest::decode(&bytes, found.parts())?;
    }
    if closure.binary_search(&found.value.digest).is_err() {
        closure.push(found.value.digest);
    }
    closure.extend(found.value.manifest);
    closure.retain(|blob| !blob.is_empty_blob());
    Ok(closure)
}

/// Sorts blobs of a ref as a client reads them: the target and the directories, then the files of
/// one directory after the other. Blobs that the walk does not reach come last.
pub(super) async fn in_tree_order(
    blobs: &dyn ClusterBlobs,
    kind: RefKind,
    found: &Ref,
    unsorted: Vec<Digest>,
) -> Vec<Digest> {
    let target = found.value.digest;
    let mut left: HashSet<_> = unsorted.iter().copied().collect();
    let mut take = |named: Vec<Digest>| -> Vec<Digest> {
        let named = named.into_iter().map(|blob| blob.within(target.space));
        named.filter(|blob| left.remove(blob)).collect()
    };
    let mut sorted = take(Vec::from_iter(found.value.manifest));
    let mut files = Vec::new();
    let mut roots = vec![target];
    if kind == RefKind::Blob {
        sorted.extend(take(vec![target]));
        let (metadata, trees) = references(blobs, target).await;
        sorted.extend(take(metadata));
        roots = trees;
    }
    // Tree by tree, since most pulls want the files alone.
    for root in roots {
        let mut level = take(vec![root]);
        while !level.is_empty() {
            let mut next = Vec::new();
            for batch in batches_by_size(&level, DIRECTORY_BATCH_BYTES) {
                let read = blobs.peek_batch(batch).await;
                for named in batch.iter().filter_map(|it| closure::parse(read.get(it)?)) {
                    next.extend(take(named.directories));
                    files.extend(take(named.blobs));
                }
            }
            sorted.extend(std::mem::replace(&mut level, next));
        }
        sorted.append(&mut files);
    }
    sorted.extend(take(unsorted));
    sorted
}

/// The blobs and the trees that a target names, if it is an artifact.
async fn references(blobs: &dyn ClusterBlobs, target: Digest) -> (Vec<Digest>, Vec<Digest>) {
    if target.size > SMALL_BLOB_BYTES {
        return Default::default();
    }
    let bytes = blobs.peek_whole(target).await.unwrap_or_default();
    let (metadata, trees) = artifact::references(&bytes).unwrap_or_default();
    let parse = |named: Vec<_>| {
        let digests = named.iter().map(digest::parse);
        digests.filter_map(Result::ok).collect()
    };
    (parse(metadata), parse(trees))
}
