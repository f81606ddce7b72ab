//! Recovers missed retention marks: a node marks its own copies of the blobs that rules and pins
//! retain.
//!
//! Marks are sent as calls, which a node misses while it is down or partitioned. Refs are
//! replicated through Raft, which loses nothing. So each node can derive the marks that it should
//! have from its own refs.

use std::sync::Arc;

use weir_core::{
    Digest, Error,
    blob::{BlobStore, ClusterBlobs, Lease, Presence, SMALL_BLOB_BYTES},
};
use weir_metadata::{Ref, RefKey, consensus::Consensus};

use super::{
    PAGE_REFS, RetentionParts,
    evaluator::RuleEvaluator,
    majority_clock::MajorityClock,
    pass::{anchors_of, closure, closure_batch_len, out_of_reach, protected, read_manifests},
    source::RulesSource,
    variants::Variants,
};

/// Selects the refs whose marks a node may have missed. A bound of `None` selects all refs of that
/// kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Missed {
    /// Selects the refs that a rule retains and that were pushed after this revision.
    pub pushes_after: Option<u64>,
    /// Selects the refs that were pinned after this revision.
    pub pins_after: Option<u64>,
}

/// Marks a node's own copies of the blobs that rules and pins retain.
pub struct MarkCatchUp {
    blobs: Arc<dyn ClusterBlobs>,
    local: Arc<dyn BlobStore>,
    consensus: Arc<dyn Consensus>,
    rules: RulesSource,
    clock: MajorityClock,
}

impl MarkCatchUp {
    /// Creates the catch-up for the node that `parts` belongs to. `local` is that node's store.
    #[must_use]
    pub fn new(parts: &RetentionParts, local: Arc<dyn BlobStore>) -> Self {
        let clock = Arc::clone(&parts.clock);
        let peers = Arc::clone(&parts.peers);
        Self {
            blobs: Arc::clone(&parts.blobs),
            local,
            consensus: Arc::clone(&parts.consensus),
            rules: RulesSource::new(parts.consensus.state()),
            clock: MajorityClock::new(parts.me, clock, peers),
        }
    }

    /// Marks this node's copies for the applied refs that `missed` selects. Fails if a closure that
    /// may exist cannot be read, because any blob could belong to it.
    pub async fn run(&self, missed: Missed) -> Result<(), Error> {
        let rules = self.rules.rules();
        let variants = Variants::new(Arc::clone(&self.blobs));
        let is_missed = |(key, found): &(RefKey, Ref)| {
            let is_pinned = found.has_pins() && Some(found.pinned) > missed.pins_after;
            let is_pushed =
                Some(found.revision) > missed.pushes_after && rules.keep_new_with(key, found.flags);
            (is_pinned || is_pushed) && !found.value.index_only
        };
        let mut after = None;
        let mut time = None;
        loop {
            let page = self.consensus.applied_refs(after.as_ref(), PAGE_REFS);
            let mut page = page.await?;
            let Some((last, _)) = page.last() else {
                return Ok(());
            };
            after = Some(last.clone());
            let selected: Vec<_> = page
                .iter()
                .filter(|pair| is_missed(pair))
                .cloned()
                .collect();
            if selected.is_empty() {
                continue;
            }
            let now = match time {
                Some(now) => now,
                None => *time.insert(self.clock.now(&self.consensus.roles().voters).await?),
            };
            let presence = self.blobs.presence(anchors_of(&selected)).await;
            let mut evaluator = RuleEvaluator::new(Arc::clone(&rules), variants.clone());
            let verdicts = evaluator.evaluate(&*self.consensus, &page, &presence.idle, now);
            let mut is_retained = verdicts
                .await?
                .into_iter()
                .map(|verdict| !verdict.by.is_empty());
            page.retain(|row| is_retained.next() == Some(true) && is_missed(row));
            let mut remaining = &page[..];
            while !remaining.is_empty() {
                let batch;
                (batch, remaining) =
                    remaining.split_at(closure_batch_len(remaining.iter().map(|pair| &pair.1)));
                self.mark(batch, &presence).await?;
            }
        }
    }

    async fn mark(&self, refs: &[(RefKey, Ref)], presence: &Presence) -> Result<(), Error> {
        let state = self.consensus.state().borrow().clone();
        let retained = refs.iter().map(|(key, found)| (key, found, true));
        let read = read_manifests(&*self.blobs, &state, retained, presence).await?;
        let mut marks = Vec::new();
        for (key, found) in refs {
            let closure = match closure(found, &read, found.parts()) {
                Err(Error::NotFound(_)) => vec![found.value.digest],
                closure => closure?.into_iter().map(|(blob, _)| blob).collect(),
            };
            let blobs = protected(&state, key, found, closure);
            let is_required = found.has_pins() && state.damage_of(key, found).is_none();
            marks.extend(self.chunks_of(&blobs, is_required).await?);
            marks.extend(blobs);
        }
        marks.sort_unstable();
        marks.dedup();
        let lease = Lease::kept(state.retention.next_pass());
        self.local.find_missing(&marks, lease).await.map(drop)
    }

    /// Returns the parts of those `blobs` that are stored as chunks. Unless `is_required` is set, a
    /// blob without a write quorum of copies counts as evicted.
    async fn chunks_of(&self, blobs: &[Digest], is_required: bool) -> Result<Vec<Digest>, Error> {
        let mut large = blobs.to_vec();
        large.retain(|blob| blob.size > SMALL_BLOB_BYTES);
        if large.is_empty() {
            return Ok(large);
        }
        let presence = self.blobs.presence(large.iter().copied().collect()).await;
        let is_strict = is_required || presence.may_hide_blobs;
        let is_known =
            |digest: &&Digest| presence.idle.contains_key(digest) || presence.lost.contains(digest);
        if let Some(hidden) = large.iter().find(|digest| is_strict && !is_known(digest)) {
            return Err(out_of_reach(*hidden));
        }
        let mut parts = Vec::new();
        for blob in large {
            match self.blobs.stored_as(&[blob]).await {
                Ok(lists) => parts.extend(lists.values().flat_map(|list| list.parts())),
                Err(error) if is_strict => return Err(error),
                Err(_) => {}
            }
        }
        Ok(parts)
    }
}
