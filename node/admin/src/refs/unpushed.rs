//! Blobs that a pull of an artifact needs, and that its push did not have.
//!
//! A manifest lists only what was present at the push, so it cannot show them.

use std::collections::BTreeSet;

use weir_core::{
    Digest, Error,
    blob::{SMALL_BLOB_BYTES, batches_by_size},
};
use weir_reapi::{
    artifact::{Format, OPTIONAL, in_parts},
    tree::{
        BatchLimits,
        closure::{ClosureLimits, ClosureWalk},
    },
};
use weir_server::config::MAX_CLOSURE_DIGESTS;
use weir_state::{
    Ref, RefKey,
    refs::{artifact_name::PREFIX, manifest::ArtifactParts},
};

use crate::refs::Refs;

/// The push has applied the configured limits.
const LIMITS: ClosureLimits = ClosureLimits {
    digests: MAX_CLOSURE_DIGESTS,
    directory_bytes: u64::MAX,
    depth: !0,
};

impl Refs {
    /// The blobs outside the closure of a BuildStream artifact that a pull needs, and that no node
    /// has. Nothing is known below a directory that is not on the nodes.
    pub(crate) async fn unpushed(
        &self,
        key: &RefKey,
        found: &Ref,
    ) -> Result<BTreeSet<Digest>, Error> {
        let (retention, target) = (&self.retention, found.value.digest);
        if !key.uri.starts_with(PREFIX) || found.value.index_only || target.size > SMALL_BLOB_BYTES
        {
            return Ok(BTreeSet::new());
        }
        let record = retention.read_batch(&[target]).await.remove(&target);
        let record = record.unwrap_or_default();
        let Ok(closure) = retention.closure(found).await else {
            return Ok(BTreeSet::new());
        };
        let named = Format::Artifact.references(&record, target.space);
        let needed = !(OPTIONAL | found.without) | ArtifactParts::OTHER;
        let mut walk = ClosureWalk::new(LIMITS);
        for blob in in_parts(&named.blobs, needed) {
            walk.add_blob(blob, ArtifactParts::OTHER)?;
        }
        for tree in in_parts(&named.trees, needed) {
            walk.add_directory(tree, ArtifactParts::FILES)?;
        }
        while let level @ [_, ..] = &*walk.level()? {
            for batch in batches_by_size(level, BatchLimits::STORE.bytes) {
                for (directory, bytes) in retention.read_batch(batch).await {
                    walk.take(directory, &bytes)?;
                }
            }
        }
        let mut outside: BTreeSet<_> = walk.finish().into_iter().map(|(blob, _)| blob).collect();
        closure.iter().for_each(|blob| _ = outside.remove(blob));
        Ok(retention.presence(outside).await.lost)
    }
}
