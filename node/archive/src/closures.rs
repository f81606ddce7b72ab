//! Reads the closures of refs from the nodes or the archive, and determines the order in which
//! their blobs are packed.

use std::collections::HashSet;

use bytes::BytesMut;
use futures::TryStreamExt;
use weir_cache::sources::SourceError;
use weir_core::{
    Digest, Error,
    blob::{ClusterBlobs, SMALL_BLOB_BYTES, Verified, put_blob},
};
use weir_metadata::{
    Ref, RefKey, RefKind,
    refs::{closure, manifest::ArtifactParts},
};
use weir_reapi::{
    artifact::{Format, References, in_parts},
    tree::{self, BatchLimits, Frontier},
};

use super::{Archive, catalog::Catalog, writer::combine_errors};

impl Archive {
    /// Returns the blobs that an archived ref needs, or `None` if its manifest is lost.
    pub async fn closure(&self, found: &Ref) -> anyhow::Result<Option<Vec<Digest>>> {
        let mut catalog = self.reader.current().await?;
        if found
            .value
            .manifest
            .is_some_and(|digest| !catalog.may_have(digest))
        {
            catalog = self.reader.refresh().await?;
        }
        match closure_of(&*self.parts.blobs, &catalog, found).await {
            Err(SourceError::NotFound(_)) => Ok(None),
            closure => Ok(Some(closure?)),
        }
    }
}

/// Returns the blobs that a ref needs. Fails with [`SourceError::NotFound`] only if both the nodes
/// and the archive confirm that the manifest is lost. A manifest that is found only in the archive
/// is stored on the nodes again.
pub(super) async fn closure_of(
    blobs: &dyn ClusterBlobs,
    catalog: &Catalog,
    found: &Ref,
) -> Result<Vec<Digest>, SourceError> {
    let mut read = None;
    if let Some(manifest) = found.value.manifest {
        read = Some(match blobs.peek_whole(manifest).await {
            Ok(bytes) => bytes,
            Err(error) => {
                let read = async {
                    catalog
                        .open(manifest)
                        .await?
                        .try_collect::<BytesMut>()
                        .await
                };
                let bytes = read.await.map_err(|absent| combine_errors(error, absent))?;
                let verified = Verified::check(manifest, bytes.freeze())?;
                if let Err(error) = put_blob(blobs, verified.clone()).await {
                    tracing::debug!(%error, "cannot copy a manifest from the archive to the nodes");
                }
                verified.into_bytes()
            }
        });
    }
    let closure = closure::of_ref(found, read.as_deref(), found.parts());
    Ok(closure::digests(closure.map_err(Error::from)?))
}

/// Sorts the blobs of a ref in the order in which a client reads them: the target and the
/// directories, then the files directory by directory. Blobs that the tree walk does not reach come
/// last.
pub(super) async fn in_tree_order(
    blobs: &dyn ClusterBlobs,
    key: &RefKey,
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
    if key.kind == RefKind::Blob {
        sorted.extend(take(vec![target]));
        let named = references(blobs, key, target).await;
        let all = ArtifactParts::all();
        sorted.extend(take(in_parts(&named.blobs, all)));
        roots = in_parts(&named.trees, all);
    }
    // Keep each tree together, since most pulls need only the artifact's files.
    for root in roots {
        let mut frontier = Frontier::new(take(vec![root]));
        while let Some(batch) = frontier.next_batch(BatchLimits::STORE) {
            let read = blobs.peek_batch(&batch).await;
            for named in batch
                .iter()
                .filter_map(|digest| tree::parse(read.get(digest)?))
            {
                frontier.add(take(named.directories));
                files.extend(take(named.blobs));
            }
            sorted.extend(batch);
        }
        sorted.append(&mut files);
    }
    sorted.extend(take(unsorted));
    sorted
}

async fn references(blobs: &dyn ClusterBlobs, key: &RefKey, target: Digest) -> References {
    if target.size > SMALL_BLOB_BYTES {
        return References::default();
    }
    let bytes = blobs.peek_whole(target).await.unwrap_or_default();
    let format = Format::of(key.kind, &key.uri).unwrap_or(Format::Artifact);
    format.references(&bytes, target.space)
}
