//! A retention pass: evaluates all refs, and has the closures of those that are kept marked by
//! every node that holds them.
//!
//! Refs come page by page, in the order of their keys, so those of one element follow each
//! other.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    num::NonZeroUsize,
    sync::Arc,
};

use bytes::Bytes;
use lru::LruCache;
use weir_core::{
    Digest, Error, NodeId,
    blob::{ClusterBlobs, Presence, SMALL_BLOB_BYTES, batch_len, batches_by_size},
    memory,
};
use weir_state::{
    ClusterState, Command, Ref, RefKey,
    consensus::Consensus,
    refs::{closure::of_ref, manifest::ArtifactParts},
    retention::Usage,
};

use super::{
    evaluator::RuleEvaluator,
    rules::{Kept, Rules},
    survey::{Counting, Survey},
};

/// Bytes of manifests taken together, but for one that is larger: some 10,000 blobs, which hold
/// a thread for a few milliseconds. With 8 MiB single pushes waited for 200 ms.
const MANIFEST_BYTES: u64 = 512 << 10;

/// Bytes of large blobs whose chunk lists are read together, but for one that is larger: some
/// 65,000 chunks, which take 3 MB.
const LISTED_BYTES: u64 = 16 << 30;

/// Blobs remembered as marked, so that those which the refs of one element share are marked once.
/// They take 8 MB: 32 bytes each, and a table of 4.5 MB, which would double above 114,688 entries.
const MARKED_CACHE_BLOBS: NonZeroUsize = NonZeroUsize::new(110_000).unwrap();

/// A retention pass under way. With no number it marks nothing: it finds out what rules would
/// keep, and counts chunks, too.
pub(super) struct Pass {
    pub(super) number: Option<u32>,
    /// The agreed state at its beginning. A change after which refs are no longer archived
    /// outdates the pass.
    begun: Arc<ClusterState>,
    evaluator: RuleEvaluator,
    /// Members at the beginning that have answered every question so far.
    reached: BTreeSet<NodeId>,
    pub(super) survey: Survey,
    marked: LruCache<[u8; 16], ()>,
}

/// Changes that a pass asks for on the refs of a page.
#[derive(Default, Debug)]
pub(super) struct Outcome {
    /// Refs to remove: their time is over.
    pub(super) over: Vec<(RefKey, u64)>,
    /// Refs that go without these parts of their artifact from now on.
    pub(super) trimmed: BTreeMap<u8, Vec<(RefKey, u64)>>,
    /// Refs that lack a blob, as far as the answers tell.
    pub(super) incomplete: Vec<(RefKey, u64, Digest)>,
}

impl Pass {
    pub(super) fn new(
        number: Option<u32>,
        state: &Arc<ClusterState>,
        rules: Arc<Rules>,
        now: u64,
    ) -> Self {
        Self {
            number,
            begun: Arc::clone(state),
            evaluator: RuleEvaluator::new(rules),
            reached: state.members.keys().copied().collect(),
            survey: Survey::at(now),
            marked: LruCache::sparse(memory::scaled_entries(MARKED_CACHE_BLOBS)),
        }
    }

    /// `true` if the rules have changed since it began.
    pub(super) fn is_outdated(&self, state: &ClusterState) -> bool {
        state.retention.changed != self.begun.retention.changed
    }

    /// The command that ends it.
    pub(super) fn end(&self, now: u64) -> Command {
        Command::EndPass {
            pass: self.number.unwrap_or(0),
            changed: self.begun.retention.changed,
            nodes: self.reached.clone(),
            usage: self.usage(now),
        }
    }

    pub(super) fn usage(&self, now: u64) -> Usage {
        self.survey.usage(self.evaluator.rules(), now)
    }

    /// Evaluates a page of refs, and has the blobs of those that are kept marked. `presence`
    /// covers their targets and manifests.
    ///
    /// Fails if the closure of a ref that is kept cannot be read now and may be somewhere: then
    /// the pass must not end.
    pub(super) async fn take(
        &mut self,
        blobs: &dyn ClusterBlobs,
        consensus: &dyn Consensus,
        page: Vec<(RefKey, Ref)>,
        presence: &Presence,
        now: u64,
    ) -> Result<Outcome, Error> {
        let mut outcome = Outcome::default();
        let verdicts = self
            .evaluator
            .evaluate(consensus, &page, &presence.idle, now)
            .await?;
        let mut evaluated = Vec::with_capacity(page.len());
        for ((key, found), kept) in page.iter().zip(verdicts) {
            let age = now.saturating_sub(found.value.pushed_at);
            if !found.value.index_only {
                evaluated.push((key, found, kept));
            } else if kept.by.is_empty() && self.evaluator.rules().is_for(key, age) {
                // Its blobs are elsewhere: nothing but its age ends it.
                outcome.over.push((key.clone(), found.revision));
            }
        }
        let mut rest = &evaluated[..];
        while !rest.is_empty() {
            let batch;
            (batch, rest) = rest.split_at(closure_batch_len(rest.iter().map(|it| it.1)));
            self.take_closures(blobs, batch, presence, &mut outcome)
                .await?;
            self.count_chunks(blobs).await?;
        }
        Ok(outcome)
    }

    /// Counts the chunks of the large blobs of the last batch.
    async fn count_chunks(&mut self, blobs: &dyn ClusterBlobs) -> Result<(), Error> {
        let large = self.survey.take_large();
        // A pass that marks records logical bytes only.
        if self.number.is_some() {
            return Ok(());
        }
        let digests: Vec<_> = large.keys().copied().collect();
        for batch in batches_by_size(&digests, LISTED_BYTES) {
            for (blob, list) in blobs.stored_as(batch).await? {
                if let Some(counted) = large.get(&blob) {
                    let chunks = list.chunks().iter().copied();
                    self.survey.add_chunks(&blob, *counted, chunks);
                }
            }
        }
        Ok(())
    }

    /// Reads the closures of refs, counts them, and has those that are kept marked.
    async fn take_closures(
        &mut self,
        blobs: &dyn ClusterBlobs,
        refs: &[(&RefKey, &Ref, Kept)],
        presence: &Presence,
        outcome: &mut Outcome,
    ) -> Result<(), Error> {
        let rows = refs.iter();
        let rows = rows.map(|(key, found, kept)| (*key, *found, !kept.by.is_empty()));
        let read = read_manifests(blobs, &self.begun, rows, presence).await?;
        let mut marks = BTreeSet::new();
        let mut needed = Vec::new();
        for (key, found, kept) in refs {
            let is_kept = !kept.by.is_empty();
            let trimmed = match is_kept {
                true => found.parts() - kept.parts,
                false => ArtifactParts::empty(),
            };
            let parts = found.parts() - trimmed;
            let closure = match closure(found, &read, parts) {
                Ok(closure) => closure,
                Err(Error::NotFound(manifest)) if is_kept => {
                    let incomplete = ((*key).clone(), found.revision, manifest);
                    outcome.incomplete.push(incomplete);
                    marks.insert(found.value.digest);
                    continue;
                }
                Err(error) if is_kept => return Err(error),
                // It lives by last use, and is counted another time.
                Err(_) => continue,
            };
            if !trimmed.is_empty() {
                let refs = outcome.trimmed.entry(trimmed.bits()).or_default();
                refs.push(((*key).clone(), found.revision));
            }
            if is_kept && self.number.is_some() {
                let all = closure.iter().map(|(digest, _)| *digest).collect();
                let mut unmarked = protected(&self.begun, key, found, all);
                unmarked.retain(|blob| self.marked.get(&cache_key(blob)).is_none());
                marks.extend(unmarked.iter().copied());
                needed.push((*key, found.revision, unmarked));
            }
            let counting = Counting {
                instance: &key.instance,
                kept: *kept,
                pushed_at: found.value.pushed_at,
            };
            self.survey.add(&counting, closure);
        }
        let Some(pass) = self.number.filter(|_| !marks.is_empty()) else {
            return Ok(());
        };
        let marks: Vec<_> = marks.into_iter().collect();
        let marked = blobs.mark(&marks, pass).await?;
        for (node, error) in &marked.unreached {
            if self.reached.remove(node) {
                tracing::info!(%node, %error, "a retention pass cannot reach a node, which keeps \
                                               everything it kept before");
            }
        }
        let absent: HashSet<_> = marked.absent.into_iter().collect();
        for (key, revision, unmarked) in needed {
            if let Some(blob) = unmarked.iter().find(|blob| absent.contains(blob)) {
                outcome.incomplete.push((key.clone(), revision, *blob));
            }
        }
        if marked.unreached.is_empty() {
            for blob in marks.iter().filter(|blob| !absent.contains(blob)) {
                self.marked.put(cache_key(blob), ());
            }
        }
        Ok(())
    }
}

/// Reads the manifests of refs, each of which comes with `true` if it is kept. Fails if that of a
/// kept ref cannot be read now and may be somewhere, since its closure would stay unmarked.
pub(super) async fn read_manifests<'a>(
    blobs: &dyn ClusterBlobs,
    state: &ClusterState,
    refs: impl Iterator<Item = (&'a RefKey, &'a Ref, bool)>,
    presence: &Presence,
) -> Result<HashMap<Digest, Bytes>, Error> {
    let (mut manifests, mut required) = (BTreeSet::new(), BTreeSet::new());
    for (key, found, is_kept) in refs {
        let Some(manifest) = found.value.manifest else {
            continue;
        };
        manifests.insert(manifest);
        // A rule also matches refs that were evicted before it, so fewer copies than a write quorum
        // count as none. A pin was complete, so only a loss that all nodes confirm does.
        let was_complete = found.has_pins() && state.damage_of(key, found).is_none();
        let may_be_hidden = (was_complete || presence.may_hide_blobs)
            && !presence.lost.contains(&manifest)
            && !state.is_archived(found);
        if is_kept && (may_be_hidden || presence.idle.contains_key(&manifest)) {
            required.insert(manifest);
        }
    }
    let mut read = blobs.peek_batch(&Vec::from_iter(manifests)).await;
    required.retain(|manifest| !read.contains_key(manifest));
    for manifest in required {
        read.insert(manifest, blobs.peek_whole(manifest).await?);
    }
    Ok(read)
}

/// The error for a blob that may be on a node that does not respond.
pub(super) fn out_of_reach(blob: Digest) -> Error {
    Error::Internal(format!(
        "blob {blob} may be on a node that does not respond"
    ))
}

/// The blobs of a kept ref's closure that the nodes must not evict.
pub(super) fn protected(
    state: &ClusterState,
    key: &RefKey,
    found: &Ref,
    mut closure: Vec<Digest>,
) -> Vec<Digest> {
    if state.relies_on_archive(key, found) {
        // Purges and garbage collection read the manifest, and listings the target.
        let is_small_target =
            |blob: &Digest| *blob == found.value.digest && blob.size <= SMALL_BLOB_BYTES;
        closure.retain(|blob| Some(*blob) == found.value.manifest || is_small_target(blob));
    }
    closure
}

/// The blobs that every sweep checks: the targets and manifests of refs.
pub(super) fn anchors_of(page: &[(RefKey, Ref)]) -> BTreeSet<Digest> {
    page.iter().flat_map(|(_, of)| of.value.anchors()).collect()
}

/// A short key for the cache of marked blobs.
fn cache_key(blob: &Digest) -> [u8; 16] {
    let mut name = [0; 16];
    name.copy_from_slice(&blob.hash[..16]);
    let namespace = blob.space.namespace.to_be_bytes();
    name.iter_mut()
        .zip(namespace)
        .for_each(|(byte, other)| *byte ^= other);
    name
}

/// Number of refs whose manifests may be in memory together, at least one.
pub fn closure_batch_len<'a>(refs: impl Iterator<Item = &'a Ref>) -> usize {
    let sizes = refs.map(|found| found.value.manifest.map_or(0, |manifest| manifest.size));
    batch_len(sizes, MANIFEST_BYTES)
}

/// The blobs that a ref needs for these parts of its artifact.
pub(super) fn closure(
    found: &Ref,
    read: &HashMap<Digest, Bytes>,
    parts: ArtifactParts,
) -> Result<Vec<(Digest, ArtifactParts)>, Error> {
    let manifest = found.value.manifest.and_then(|it| read.get(&it));
    Ok(of_ref(found, manifest.map(|bytes| &bytes[..]), parts)?)
}
