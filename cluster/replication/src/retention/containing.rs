//! Finds the refs that contain certain blobs. There is no index for this, so every manifest is
//! read.

use std::collections::{BTreeSet, HashMap};

use weir_core::{
    Digest, Error,
    blob::{ClusterBlobs, batches_by_size},
};
use weir_metadata::{ClusterState, ContentHash, Ref, refs::closure};

/// Maximum total size of the manifests held in memory together, unless a single one is larger.
const BATCH_BYTES: u64 = 16 << 20;

/// Determines for each ref whether it needs a blob with one of `hashes`. See
/// [`RetentionAdmin::containing`](super::RetentionAdmin::containing).
pub(super) async fn containing(
    blobs: &dyn ClusterBlobs,
    state: &ClusterState,
    refs: &[&Ref],
    hashes: &BTreeSet<ContentHash>,
) -> Vec<Result<bool, Error>> {
    let is_wanted = |blob: Digest| hashes.contains(&ContentHash(blob.hash));
    let mut responses = vec![Ok(false); refs.len()];
    let mut by_manifest: HashMap<Digest, Vec<usize>> = HashMap::new();
    for (index, found) in refs.iter().enumerate() {
        if found.value.anchors().any(is_wanted) {
            responses[index] = Ok(true);
        } else if let Some(manifest) = found.value.manifest {
            by_manifest.entry(manifest).or_default().push(index);
        }
    }
    let manifests: Vec<_> = by_manifest.keys().copied().collect();
    for batch in batches_by_size(&manifests, BATCH_BYTES) {
        let mut read = blobs.peek_batch(batch).await;
        for blob in batch {
            let bytes = match read.remove(blob) {
                Some(bytes) => Ok(bytes),
                None => blobs.peek_whole(*blob).await,
            };
            for index in &by_manifest[blob] {
                responses[*index] = match &bytes {
                    Ok(bytes) => closure::listed(*blob, Some(bytes), refs[*index].parts())
                        .map(|closure| closure.iter().any(|(blob, _)| is_wanted(*blob)))
                        .map_err(Error::from),
                    // Without its manifest a ref is never served again, unless it is archived.
                    Err(Error::NotFound(_)) if !state.is_archived(refs[*index]) => Ok(false),
                    Err(error) => Err(error.clone()),
                };
            }
        }
    }
    responses
}
