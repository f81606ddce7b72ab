//! Detects elements that are not reproducible. This has to happen during the second push, because
//! afterwards no ref points to the first artifact.

use weir_core::{
    Digest,
    blob::{BlobStore, SMALL_BLOB_BYTES},
};
use weir_metadata::{
    RefKey, RefKind, RefValue, consensus::Consensus, refs::artifact_name::ArtifactName,
};
use weir_proto::cluster::{Rebuild, rebuild::Push};
use weir_reapi::inspect::Artifact;

use super::directories::read_whole;

/// Compares an artifact that is being pushed with the existing artifact under the same key. Returns
/// a rebuild record if the key is the strong key of both, both builds succeeded, and their files
/// differ.
pub(super) async fn detect(
    consensus: &dyn Consensus,
    store: &dyn BlobStore,
    key: &RefKey,
    new: &RefValue,
) -> Option<Box<Rebuild>> {
    let name = ArtifactName::of(key).filter(|_| key.kind == RefKind::Blob)?;
    let old = consensus.applied_ref(key).ok()??.value;
    if old.digest == new.digest || old.digest.space != new.digest.space {
        return None;
    }
    // Boxed, so that other pushes do not pay for the size of these futures.
    let old_files = Box::pin(files_built_as(store, old.digest, name.key)).await?;
    let new_files = Box::pin(files_built_as(store, new.digest, name.key)).await?;
    (old_files != new_files).then(|| {
        Box::new(Rebuild {
            instance: key.instance.clone(),
            name: name.to_string(),
            first: Some(push(&old)),
            second: Some(push(new)),
        })
    })
}

async fn files_built_as(store: &dyn BlobStore, blob: Digest, strong_key: &str) -> Option<Digest> {
    let blob = Some(blob).filter(|blob| blob.size <= SMALL_BLOB_BYTES)?;
    let bytes = read_whole(store, blob).await.ok()??;
    let artifact = Artifact::decode(blob, bytes).ok()?;
    (artifact.succeeded && artifact.strong_key == strong_key).then_some(artifact.files?)
}

fn push(value: &RefValue) -> Push {
    Push {
        digest: value.digest.key(),
        at: value.pushed_at,
        by: value.pusher().into(),
    }
}
