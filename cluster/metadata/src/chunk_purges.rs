//! The state of purges of chunked blobs: the search for their chunks, and the erasure of those
//! chunks.
//!
//! ```text
//! BeginChunkSearch ─► search ─► PurgeChunkedBlobs ─► erasure ─► every member has erased
//!                       └─► EndChunkSearch
//! ```
//!
//! Chunking is suspended during both phases, so a chunk that the search found to be unshared cannot
//! become shared before it is erased. Afterwards the chunks may be stored again as ordinary blobs,
//! since a corrected image usually contains most of them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weir_core::{Digest, NodeId};

use super::{BlobPurges, ClusterState, ContentHash, blob_purges::BlobPurge};

/// An erasure of chunks in progress. The chunks count as purged until every member has erased them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChunkErasure {
    /// Number of the first purge that the erasure covers. Later purges extend an unfinished
    /// erasure.
    pub first: u64,
    /// Number of the last purge that the erasure covers.
    pub last: u64,
    /// Digest of an ordinary blob that lists the chunks' hashes, which are too many to store in the
    /// cluster state.
    pub list: Digest,
}

/// The precondition under which a chunk search is valid, and its result for use by later searches.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChunkProof {
    /// Revision of the last pin whose refs were searched. A later pin may need one of the chunks as
    /// a blob in its own right.
    pub pinned: u64,
    /// The new value of [`BlobPurges::purged_chunks`].
    pub chunks: Option<Digest>,
}

impl BlobPurges {
    /// Returns the blob that lists the chunks of all purged blobs, including shared chunks. It is
    /// needed because the blobs' own chunk lists are erased, and a node that joins with an old
    /// volume may reintroduce the chunks.
    #[must_use]
    pub fn purged_chunks(&self) -> Option<Digest> {
        self.chunks
    }

    /// Restores [`Self::purged_chunks`] from a backup.
    pub fn set_purged_chunks(&mut self, list: Option<Digest>) {
        self.chunks = list;
    }

    /// Returns `true` if chunking is suspended because a chunk search or erasure is in progress.
    #[must_use]
    pub fn suspends_chunking(&self) -> bool {
        self.search.is_some() || self.erasure.is_some()
    }

    /// Returns the revision at which the current chunk search began, if one is in progress.
    #[must_use]
    pub fn chunk_search(&self) -> Option<u64> {
        self.search
    }

    /// Returns the chunk erasure that some member has not finished yet, if any.
    #[must_use]
    pub fn chunk_erasure(&self) -> Option<ChunkErasure> {
        self.erasure
    }

    /// Returns the purge that must be repeated because `node` did not take part in its erasure. The
    /// node may have joined with purged chunks, which repair then copies to other nodes.
    #[must_use]
    pub fn missed_by(&self, node: NodeId) -> Option<(BlobPurge, BTreeSet<ContentHash>)> {
        // Both an erasure in progress and a repeated one cover the chunks of all earlier purges.
        if self.chunks.is_none() || self.erasure.is_some() {
            return None;
        }
        let newest = self.list().into_iter().rfind(|(purge, _)| !purge.is_small);
        newest.filter(|(purge, _)| purge.number > self.erased_by(node))
    }

    /// Adjusts the purge state for a cluster recovery, which stops any search and removes the
    /// `dropped` members.
    pub(super) fn recover(&mut self, mut dropped: impl Iterator<Item = NodeId>) {
        self.search = None;
        if dropped.any(|node| self.missed_by(node).is_some()) {
            // The survivors repeat the purge when they start, as if they had missed it.
            self.erased.clear();
        }
    }

    /// Starts a chunk search, superseding any other. Two concurrent purges would each spare the
    /// chunks that their blobs share.
    pub(super) fn begin_search(&mut self, revision: u64) {
        self.search = Some(revision);
    }

    pub(super) fn end_search(&mut self, search: u64) -> Result<(), String> {
        match self.search.take_if(|current| *current == search) {
            Some(_) => Ok(()),
            None => Err(
                "nothing was purged: another purge has begun, or the search for \
                         chunks timed out; run the command again"
                    .into(),
            ),
        }
    }

    /// Ends a chunk search and purges its blobs atomically. `list` replaces any unfinished erasure,
    /// so it must include that erasure's chunks.
    pub(super) fn add_chunked(
        &mut self,
        search: u64,
        blobs: &[BTreeSet<ContentHash>],
        list: Option<Digest>,
        at: u64,
    ) -> Result<(), String> {
        if blobs.is_empty() {
            return Err("a purge needs a blob".into());
        }
        let mut next = self.clone();
        next.end_search(search)?;
        blobs.iter().try_for_each(|hashes| next.add(hashes, at))?;
        if let Some(list) = list {
            let first = self
                .erasure
                .map_or(self.latest() + 1, |erasure| erasure.first);
            let last = next.latest();
            next.erasure = Some(ChunkErasure { first, last, list });
        }
        *self = next;
        Ok(())
    }
}

/// Applies [`Command::PurgeChunkedBlobs`](super::Command::PurgeChunkedBlobs).
pub(super) fn purge(
    state: &mut ClusterState,
    search: u64,
    blobs: &[BTreeSet<ContentHash>],
    list: Option<Digest>,
    at: u64,
    proof: Option<ChunkProof>,
) -> Result<(), String> {
    if proof.is_some_and(|proof| proof.pinned != state.retention.pinned) {
        return Err("nothing was purged: refs were pinned meanwhile; run the command again".into());
    }
    state.blob_purges.add_chunked(search, blobs, list, at)?;
    if let Some(proof) = proof {
        state.blob_purges.chunks = proof.chunks;
    }
    Ok(())
}

/// Ends the erasure if every member has finished it, or if all purges since its first are lifted.
pub(super) fn end_finished_erasure(state: &mut ClusterState) {
    let purges = &mut state.blob_purges;
    let Some(ChunkErasure { first, last, .. }) = purges.erasure else {
        return;
    };
    let is_erased = state.members.keys().all(|id| purges.erased_by(*id) >= last);
    if is_erased || purges.list().keys().all(|purge| purge.number < first) {
        purges.erasure = None;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use weir_core::{ClusterId, NodeId};

    use super::*;
    use crate::{ClusterVersion, Command, Response, apply, testing::member};

    fn cluster() -> ClusterState {
        ClusterState {
            cluster: Some(ClusterId(1)),
            version: ClusterVersion::NEWEST,
            members: [1, 2].map(|id| (NodeId(id), member(id))).into(),
            ..ClusterState::default()
        }
    }

    /// Applies a command, and returns `true` if it was accepted.
    fn run(state: &mut ClusterState, revision: u64, command: Command) -> bool {
        let effects = apply(state, &BTreeMap::new(), revision, command).unwrap();
        matches!(effects.response, Response::Done { .. })
    }

    fn hashes(blob: u8) -> BTreeSet<ContentHash> {
        [ContentHash([blob; 32])].into()
    }

    fn purge(search: u64, blobs: Vec<BTreeSet<ContentHash>>) -> Command {
        Command::PurgeChunkedBlobs {
            proof: None,
            search,
            blobs,
            list: Some(Digest::of(&search.to_le_bytes())),
            at: 0,
        }
    }

    fn search_and_purge(state: &mut ClusterState, search: u64, blob: u8) {
        assert!(run(state, search, Command::BeginChunkSearch));
        assert!(run(state, search + 1, purge(search, vec![hashes(blob)])));
    }

    fn report(state: &mut ClusterState, id: u64, number: u64) {
        let id = NodeId(id);
        assert!(run(state, 99, Command::BlobsErased { id, number }));
    }

    #[test]
    fn chunking_is_suspended_until_every_member_has_erased_the_last_list() {
        let mut state = cluster();
        search_and_purge(&mut state, 10, 1);
        report(&mut state, 1, 1);
        search_and_purge(&mut state, 20, 2);
        let expected = ChunkErasure {
            first: 1,
            last: 2,
            list: Digest::of(&20_u64.to_le_bytes()),
        };
        report(&mut state, 2, 2);
        assert_eq!(state.blob_purges.chunk_erasure(), Some(expected));
        assert!(state.blob_purges.suspends_chunking());
        report(&mut state, 1, 2);
        assert!(!state.blob_purges.suspends_chunking());
        assert_eq!(state.blob_purges.list().len(), 2);
    }

    #[test]
    fn an_erasure_does_not_wait_for_a_removed_member() {
        let mut state = cluster();
        search_and_purge(&mut state, 10, 1);
        report(&mut state, 1, 1);
        state.members.remove(&NodeId(2));
        end_finished_erasure(&mut state);
        assert!(!state.blob_purges.suspends_chunking());
    }

    #[test]
    fn a_recovery_leaves_the_purge_that_a_dropped_member_missed_to_the_survivors() {
        let mut state = cluster();
        search_and_purge(&mut state, 10, 1);
        state.blob_purges.chunks = Some(Digest::of(b"all"));
        report(&mut state, 1, 1);
        report(&mut state, 2, 1);
        state.members.insert(NodeId(3), member(3));
        assert!(run(&mut state, 20, Command::BeginChunkSearch));
        for (survivors, expected) in [([1, 2], Some(hashes(1))), ([1, 3], None)] {
            let survivors = survivors.map(NodeId).into();
            let recovered = state.clone().recovered(ClusterId(2), &survivors);
            let missed = recovered.blob_purges.missed_by(NodeId(1));
            assert_eq!(missed.map(|(_, hashes)| hashes), expected);
            assert!(!recovered.blob_purges.suspends_chunking());
        }
    }

    #[test]
    fn an_erasure_ends_when_all_its_purges_are_lifted() {
        let mut state = cluster();
        state.blob_purges.add(&hashes(9), 0).unwrap();
        search_and_purge(&mut state, 10, 1);
        search_and_purge(&mut state, 20, 2);
        for blob in [2, 1] {
            assert!(state.blob_purges.suspends_chunking());
            let hashes = hashes(blob);
            assert!(run(&mut state, 30, Command::LiftPurges { hashes }));
        }
        assert!(!state.blob_purges.suspends_chunking());
    }

    #[test]
    fn only_the_current_search_purges_and_it_purges_all_blobs_or_none() {
        let mut state = cluster();
        for revision in [10, 11] {
            assert!(run(&mut state, revision, Command::BeginChunkSearch));
        }
        let searching = state.clone();
        assert!(searching.blob_purges.suspends_chunking() && !searching.blob_purges.is_unused());
        for rejected in [
            purge(10, vec![hashes(1)]),
            purge(11, vec![hashes(1), BTreeSet::new()]),
            purge(11, Vec::new()),
            Command::EndChunkSearch { search: 10 },
        ] {
            assert!(!run(&mut state, 12, rejected));
            assert_eq!(state, searching);
        }
        assert!(run(&mut state, 13, Command::EndChunkSearch { search: 11 }));
        assert_eq!(state, cluster());
    }
}
