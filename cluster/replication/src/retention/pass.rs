//! A retention pass, which evaluates all refs and marks the closures of the retained ones on every
//! node that holds them.
//!
//! Refs arrive page by page in key order, so the refs of one element are adjacent.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    hash::{DefaultHasher, Hash, Hasher},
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
use weir_metadata::{
    ClusterState, Command, Ref, RefKey,
    consensus::Consensus,
    refs::{closure::of_ref, manifest::ArtifactParts},
    retention::Usage,
};

use super::{
    evaluator::RuleEvaluator,
    rules::Kept,
    survey::{Counting, ListedName, Survey},
};

/// Maximum total size of the manifests processed in one batch, unless a single one is larger. That
/// is about 10,000 blobs, which occupy a thread for a few milliseconds. With 8 MiB, some pushes
/// were delayed by 200 ms.
const MANIFEST_BYTES: u64 = 512 << 10;

/// Maximum total size of the large blobs whose chunk lists are read in one batch, unless a single
/// one is larger. That is about 65,000 chunks, whose lists take 3 MB.
const LISTED_BYTES: u64 = 16 << 30;

/// Capacity of the cache of marked blobs, which avoids marking the blobs shared by an element's
/// refs repeatedly. It takes 8 MB: 32 bytes per blob, and a table of 4.5 MB that would double above
/// 114,688 entries.
const MARKED_CACHE_BLOBS: NonZeroUsize = NonZeroUsize::new(110_000).unwrap();

/// A retention pass in progress. A pass without a number is a dry run: it marks nothing, but
/// determines what the rules would retain, and also counts chunks.
pub(super) struct Pass {
    pub(super) number: Option<u32>,
    /// The cluster state when the pass started. A change that ends the archiving of refs makes the
    /// pass outdated.
    begun: Arc<ClusterState>,
    evaluator: RuleEvaluator,
    /// The initial members that have responded to every request of this pass so far.
    reached: BTreeSet<NodeId>,
    pub(super) survey: Survey,
    pub(super) listed_name: ListedName,
    marked: LruCache<[u8; 16], ()>,
}

/// The changes that a pass requires for one page of refs.
#[derive(Default, Debug)]
pub(super) struct Outcome {
    /// Expired refs that should be removed, with their revisions.
    pub(super) expired: Vec<(RefKey, u64)>,
    /// Refs from which artifact parts should be trimmed, grouped by the bits of those parts.
    pub(super) trimmed: BTreeMap<u8, Vec<(RefKey, u64)>>,
    /// Refs that appear to be missing a blob, with their revisions and that blob.
    pub(super) incomplete: Vec<(RefKey, u64, Digest)>,
}

impl Pass {
    pub(super) fn new(
        number: Option<u32>,
        state: &Arc<ClusterState>,
        evaluator: RuleEvaluator,
        now: u64,
    ) -> Self {
        Self {
            number,
            begun: Arc::clone(state),
            evaluator,
            reached: state.members.keys().copied().collect(),
            survey: Survey::at(now),
            listed_name: ListedName::default(),
            marked: LruCache::sparse(memory::scaled_entries(MARKED_CACHE_BLOBS)),
        }
    }

    /// Returns `true` if the rules have changed since the pass started.
    pub(super) fn is_outdated(&self, state: &ClusterState) -> bool {
        state.retention.changed != self.begun.retention.changed
    }

    /// Returns what the next pass can reuse, unless a change is made that requests a pass.
    pub(super) fn into_reusable(self) -> (u64, Survey) {
        (self.begun.retention.changed, self.survey.into_next())
    }

    /// Builds the command that ends this pass.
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

    /// Evaluates a page of refs, and marks the blobs of the retained ones. `presence` must cover
    /// their targets and manifests.
    ///
    /// Fails if the closure of a retained ref may exist but cannot be read now. The pass must then
    /// not be completed.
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
                // An index-only ref's blobs are stored elsewhere, so only its age can remove it.
                outcome.expired.push((key.clone(), found.revision));
            }
        }
        let mut remaining = &evaluated[..];
        while !remaining.is_empty() {
            let batch;
            (batch, remaining) =
                remaining.split_at(closure_batch_len(remaining.iter().map(|entry| entry.1)));
            self.take_closures(blobs, batch, presence, &mut outcome)
                .await?;
            self.count_chunks(blobs).await?;
        }
        Ok(outcome)
    }

    /// Counts the chunks of the large blobs of the last batch.
    async fn count_chunks(&mut self, blobs: &dyn ClusterBlobs) -> Result<(), Error> {
        let large = self.survey.take_large();
        // A pass that marks blobs only records logical bytes.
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

    /// Returns an ID for all that the survey counts of a ref, if the pass marks only its anchors.
    fn archived_id(&self, key: &RefKey, found: &Ref, kept: Kept) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        let value = &found.value;
        let parts = found.parts() & kept.parts;
        (&key.instance, value.digest, value.manifest, parts.bits()).hash(&mut hasher);
        kept.by.iter().for_each(|rule| rule.hash(&mut hasher));
        let is_archived = !kept.by.is_empty() && self.begun.leaves_to_archive(key, found);
        (is_archived && self.number.is_some()).then(|| hasher.finish())
    }

    /// Reads the closures of `refs`, adds them to the survey, and marks those of the retained refs.
    async fn take_closures(
        &mut self,
        blobs: &dyn ClusterBlobs,
        refs: &[(&RefKey, &Ref, Kept)],
        presence: &Presence,
        outcome: &mut Outcome,
    ) -> Result<(), Error> {
        let counted = refs.iter().map(|(key, found, kept)| {
            self.archived_id(key, found, *kept)
                .is_some_and(|id| self.survey.has_counted(id))
        });
        let refs: Vec<_> = refs.iter().zip(counted).collect();
        let rows = refs
            .iter()
            .filter(|(_, is_counted)| !is_counted)
            .map(|(row, _)| row);
        let rows = rows.map(|(key, found, kept)| (*key, *found, !kept.by.is_empty()));
        let read = read_manifests(blobs, &self.begun, rows, presence).await?;
        let mut marks = BTreeSet::new();
        let mut needed = Vec::new();
        for ((key, found, kept), is_counted) in refs {
            let is_retained = !kept.by.is_empty();
            let trimmed = if is_retained {
                found.parts() - kept.parts
            } else {
                ArtifactParts::empty()
            };
            let parts = found.parts() - trimmed;
            let closure = match closure(found, &read, parts) {
                // Only these are marked, and the survey has the others.
                _ if is_counted => found
                    .value
                    .anchors()
                    .map(|digest| (digest, ArtifactParts::empty()))
                    .collect(),
                Ok(closure) => closure,
                Err(Error::NotFound(manifest)) if is_retained => {
                    let incomplete = ((*key).clone(), found.revision, manifest);
                    outcome.incomplete.push(incomplete);
                    marks.insert(found.value.digest);
                    continue;
                }
                Err(error) if is_retained => return Err(error),
                // The ref is not retained, so skip it. A later pass counts it.
                Err(_) => continue,
            };
            if !trimmed.is_empty() {
                let refs = outcome.trimmed.entry(trimmed.bits()).or_default();
                refs.push(((*key).clone(), found.revision));
            }
            if is_retained && self.number.is_some() {
                let all = closure.iter().map(|(digest, _)| *digest).collect();
                let mut unmarked = protected(&self.begun, key, found, all);
                unmarked.retain(|blob| self.marked.get(&cache_key(blob)).is_none());
                marks.extend(unmarked.iter().copied());
                needed.push((*key, found.revision, unmarked));
            }
            let counting = Counting {
                instance: self.listed_name.of(&key.instance),
                kept: *kept,
                pushed_at: found.value.pushed_at,
            };
            let id = self.archived_id(key, found, *kept);
            self.survey.add_with_id(&counting, closure, id);
        }
        let Some(pass) = self.number.filter(|_| !marks.is_empty()) else {
            return Ok(());
        };
        let marks: Vec<_> = marks.into_iter().collect();
        let marked = blobs.mark(&marks, pass).await?;
        for (node, error) in &marked.unreached {
            if self.reached.remove(node) {
                tracing::info!(%node, %error, "a retention pass cannot reach a node; its previous \
                                               retention marks stay in effect");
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

/// Reads the manifests of `refs`, each of which is paired with `true` if it is retained. Fails if a
/// retained ref's manifest may exist but cannot be read now, since its closure would remain
/// unmarked.
pub(super) async fn read_manifests<'a>(
    blobs: &dyn ClusterBlobs,
    state: &ClusterState,
    refs: impl Iterator<Item = (&'a RefKey, &'a Ref, bool)>,
    presence: &Presence,
) -> Result<HashMap<Digest, Bytes>, Error> {
    let mut manifests = BTreeSet::new();
    let mut required = BTreeSet::new();
    for (key, found, is_retained) in refs {
        let Some(manifest) = found.value.manifest else {
            continue;
        };
        manifests.insert(manifest);
        // A rule also matches refs that were evicted before it existed, so fewer copies than a
        // write quorum count as none. A pinned ref was complete, so all nodes must confirm its
        // loss.
        let was_complete = found.has_pins() && state.damage_of(key, found).is_none();
        let may_be_hidden = (was_complete || presence.may_hide_blobs)
            && !presence.lost.contains(&manifest)
            && !state.is_archived(found);
        if is_retained && (may_be_hidden || presence.idle.contains_key(&manifest)) {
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

/// Builds the error for a blob that may be on an unresponsive node.
pub(super) fn out_of_reach(blob: Digest) -> Error {
    Error::Internal(format!(
        "blob {blob} may be on a node that does not respond"
    ))
}

/// Returns the blobs in a retained ref's closure that the nodes must not evict.
pub(super) fn protected(
    state: &ClusterState,
    key: &RefKey,
    found: &Ref,
    mut closure: Vec<Digest>,
) -> Vec<Digest> {
    if state.leaves_to_archive(key, found) {
        // Purges and garbage collection read the manifest, and listings read the target.
        let is_small_target =
            |blob: &Digest| *blob == found.value.digest && blob.size <= SMALL_BLOB_BYTES;
        closure.retain(|blob| Some(*blob) == found.value.manifest || is_small_target(blob));
    }
    closure
}

/// Returns the blobs that every sweep checks: the targets and manifests of the refs.
pub(super) fn anchors_of(page: &[(RefKey, Ref)]) -> BTreeSet<Digest> {
    page.iter().flat_map(|(_, of)| of.value.anchors()).collect()
}

/// Returns a short key for a blob in a cache.
pub(super) fn cache_key(blob: &Digest) -> [u8; 16] {
    let mut name = [0; 16];
    name.copy_from_slice(&blob.hash[..16]);
    let namespace = blob.space.namespace.to_be_bytes();
    name.iter_mut()
        .zip(namespace)
        .for_each(|(byte, other)| *byte ^= other);
    name
}

/// Returns how many of the leading `refs` fit in one batch of manifests, which is at least one.
pub fn closure_batch_len<'a>(refs: impl Iterator<Item = &'a Ref>) -> usize {
    let sizes = refs.map(|found| found.value.manifest.map_or(0, |manifest| manifest.size));
    batch_len(sizes, MANIFEST_BYTES)
}

/// Returns the blobs that a ref needs for the given parts of its artifact, using the manifests in
/// `read`.
pub(super) fn closure(
    found: &Ref,
    read: &HashMap<Digest, Bytes>,
    parts: ArtifactParts,
) -> Result<Vec<(Digest, ArtifactParts)>, Error> {
    let manifest = found.value.manifest.and_then(|digest| read.get(&digest));
    Ok(of_ref(found, manifest.map(|bytes| &bytes[..]), parts)?)
}
