//! Blobs that a BuildStream pull needs, and that the ref's manifest does not list.
//!
//! A manifest lists only what the push referred to, and only what was present then. Retention
//! passes know nothing of the other blobs, so those of pinned refs are marked here after each pass.

use std::{collections::BTreeSet, time::Duration};

use lru::LruCache;
use tokio::time::Instant;
use weir_core::{
    Digest, Error,
    blob::{SMALL_BLOB_BYTES, batches_by_size},
    throttle::{DutyCycle, Pacer},
};
use weir_listener::config::MAX_CLOSURE_DIGESTS;
use weir_metadata::{
    Ref, RefKey,
    damage::Damage,
    refs::{ClosureId, manifest::ArtifactParts},
};
use weir_reapi::{
    artifact::{Format, OPTIONAL, in_parts},
    tree::{
        BatchLimits,
        closure::{ClosureLimits, ClosureWalk},
    },
};
use weir_replication::retention::report_damage;

use crate::refs::{PAGE_REFS, Refs};

/// Limits for walking a closure here. They are permissive, because the push has already applied the
/// configured limits.
const LIMITS: ClosureLimits = ClosureLimits {
    digests: MAX_CLOSURE_DIGESTS,
    directory_bytes: u64::MAX,
    depth: !0,
};

/// Duty cycle that determines the pause after each step of a sweep over the pinned refs.
const SWEEP_DUTY_CYCLE: DutyCycle = DutyCycle::new(9.0, Duration::from_secs(5));

/// The blobs that a pull needs beyond the closure of a ref.
#[derive(Default)]
pub(crate) struct Unlisted {
    pub(crate) blobs: Vec<Digest>,
    /// `true` if a message or directory could not be read from the nodes, so there may be more.
    is_partial: bool,
}

impl Refs {
    /// Finds the blobs that a BuildStream artifact or source needs beyond its closure.
    pub(crate) async fn unlisted(&self, key: &RefKey, found: &Ref) -> Result<Unlisted, Error> {
        let retention = &self.retention;
        let target = found.value.digest;
        let is_stored = !found.value.index_only && target.size <= SMALL_BLOB_BYTES;
        let Some(format) = Format::of(key.kind, &key.uri).filter(|_| is_stored) else {
            return Ok(Unlisted::default());
        };
        let record = retention.read_batch(&[target]).await.remove(&target);
        let (Some(record), Ok(closure)) = (record, retention.closure(found).await) else {
            return Ok(Unlisted {
                blobs: Vec::new(),
                is_partial: true,
            });
        };
        let named = format.references(&record, target.space);
        let needed = !(OPTIONAL | found.without) | ArtifactParts::OTHER;
        let mut walk = ClosureWalk::new(LIMITS);
        for blob in in_parts(&named.blobs, needed) {
            walk.add_blob(blob, ArtifactParts::OTHER)?;
        }
        for tree in in_parts(&named.trees, needed) {
            walk.add_directory(tree, ArtifactParts::FILES)?;
        }
        let mut is_partial = false;
        while let level @ [_, ..] = &*walk.level()? {
            for batch in batches_by_size(level, BatchLimits::STORE.bytes) {
                let read = retention.read_batch(batch).await;
                is_partial |= read.len() < batch.len();
                for (directory, bytes) in read {
                    walk.take(directory, &bytes)?;
                }
            }
        }
        let mut outside: BTreeSet<_> = walk.finish().into_iter().map(|(blob, _)| blob).collect();
        closure.iter().for_each(|blob| _ = outside.remove(blob));
        Ok(Unlisted {
            blobs: Vec::from_iter(outside),
            is_partial,
        })
    }

    /// Protects unlisted blobs from eviction, and returns one that no node has, if there is any.
    pub(crate) async fn keep_unlisted(&self, unlisted: &Unlisted) -> Result<Option<Digest>, Error> {
        if unlisted.blobs.is_empty() {
            return Ok(None);
        }
        let pass = self
            .cluster
            .consensus
            .state()
            .borrow()
            .retention
            .next_pass();
        self.retention.mark(&unlisted.blobs, pass).await
    }

    /// Marks the unlisted blobs of all pinned refs. A ref that fails does not stop the sweep.
    pub(super) async fn sweep_pinned(
        &self,
        fully_listed: &mut LruCache<ClosureId, ()>,
    ) -> Result<(), Error> {
        let mut after = None;
        let mut outcome = Ok(());
        let mut pacer = Pacer::new(SWEEP_DUTY_CYCLE, Instant::now());
        loop {
            let mut page = self
                .cluster
                .consensus
                .applied_refs(after.as_ref(), PAGE_REFS)
                .await?;
            let now = self.cluster.now();
            for (key, found) in &page {
                let closure = found.closure_id();
                if found.is_pinned_at(now)
                    && Format::of(key.kind, &key.uri).is_some()
                    && fully_listed.get(&closure).is_none()
                {
                    match self.sweep_ref(key, found).await {
                        Ok(true) => _ = fully_listed.put(closure, ()),
                        Ok(false) => {}
                        Err(error) => outcome = Err(error),
                    }
                    pacer.pause().await;
                }
            }
            let Some((last, _)) = page.pop() else {
                return outcome;
            };
            after = Some(last);
            pacer.pause().await;
        }
    }

    /// Marks the unlisted blobs of a ref, and reports it as damaged if one is lost. Returns `true`
    /// if its manifest lists everything.
    async fn sweep_ref(&self, key: &RefKey, found: &Ref) -> Result<bool, Error> {
        let unlisted = self.unlisted(key, found).await?;
        if let Some(blob) = self.keep_unlisted(&unlisted).await? {
            let damage = Damage {
                revision: found.revision,
                blob,
            };
            report_damage(&*self.cluster.consensus, vec![(key.clone(), damage)]).await?;
        }
        Ok(unlisted.blobs.is_empty() && !unlisted.is_partial)
    }
}
