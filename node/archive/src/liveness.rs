//! The mark phase of garbage collection: finds the index rows that some ref needs. Performs no I/O.
//!
//! Rows are marked by fingerprint, so a collision retains garbage but never loses a blob.

use std::{collections::HashSet, sync::Arc};

use weir_core::{Digest, blob::SMALL_BLOB_BYTES};
use weir_metadata::{ClusterState, archive::PackId};

use super::{index::Index, pack::Table};

/// Liveness marks of all index rows. They are computed in three passes: [`Self::inspect`] on each
/// table, [`Self::mark`] on each closure, and [`Self::mark_pieces`] on each table.
pub(super) struct Liveness {
    index: Arc<Index>,
    state: Arc<ClusterState>,
    retired: HashSet<PackId>,
    marks: Vec<Need>,
    /// Large blobs with a piece that is purged, or that no pack in use holds.
    broken: HashSet<Digest>,
    /// Hashes of the purged blobs that were found in some pack.
    found: HashSet<[u8; 32]>,
    /// The pieces of purged blobs, which are erased unless another blob needs them.
    purged_pieces: HashSet<Digest>,
}

/// The reason why a blob must be retained, from weakest to strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Need {
    None,
    /// The blob belongs to a ref that left the archive within the grace period.
    Grace,
    Live,
}

/// Whether the archive has all blobs of a closure that was marked.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Closure {
    Complete,
    Incomplete,
    /// The closure is incomplete, and the list of pieces of a large blob is missing.
    Unlisted,
    /// The manifest is lost.
    Unknown,
}

/// How much of a pack is needed.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Usage {
    pub(super) live_bytes: u64,
    pub(super) has_purged: bool,
    /// `true` if the pack has an entry that nothing needs.
    pub(super) has_garbage: bool,
}

impl Liveness {
    pub(super) fn new(
        index: Arc<Index>,
        state: Arc<ClusterState>,
        retired: HashSet<PackId>,
    ) -> Self {
        Self {
            marks: vec![Need::None; index.rows()],
            index,
            state,
            retired,
            broken: HashSet::new(),
            found: HashSet::new(),
            purged_pieces: HashSet::new(),
        }
    }

    /// Records the purged blobs of a pack, and its large blobs that have a missing or purged piece.
    pub(super) fn inspect(&mut self, table: &Table) {
        let purged = table.blobs().filter(|blob| self.is_purged(*blob));
        let purged: Vec<_> = purged.map(|blob| blob.hash).collect();
        self.found.extend(purged);
        for list in &table.lists {
            if self.is_purged(list.blob) {
                self.purged_pieces.extend(&list.pieces);
            } else if !list
                .pieces
                .iter()
                .all(|digest| self.is_held(*digest) && !self.is_purged(*digest))
            {
                self.broken.insert(list.blob);
            }
        }
    }

    /// Marks blobs as needed. Purged blobs are skipped, because the purge removes their refs.
    pub(super) fn mark(&mut self, blobs: &[Digest], need: Need) -> Closure {
        let mut closure = Closure::Complete;
        for blob in blobs {
            if self.is_purged(*blob) {
                continue;
            }
            let marks = &mut self.marks[self.index.rows_of(*blob)];
            marks.iter_mut().for_each(|mark| *mark = need.max(*mark));
            if marks.is_empty() && blob.size > SMALL_BLOB_BYTES {
                closure = Closure::Unlisted;
            } else if !self.is_held(*blob) || self.broken.contains(blob) {
                closure = closure.max(Closure::Incomplete);
            }
        }
        closure
    }

    /// Marks every blob of a pack as needed, unless it is proven to belong to a purged blob.
    pub(super) fn mark_all(&mut self, table: &Table) {
        let blobs: Vec<_> = table
            .blobs()
            .filter(|digest| !self.purged_pieces.contains(digest))
            .collect();
        self.mark(&blobs, Need::Live);
    }

    pub(super) fn mark_pieces(&mut self, table: &Table) {
        for list in &table.lists {
            self.mark(&list.pieces, self.need(list.blob));
        }
    }

    pub(super) fn need(&self, blob: Digest) -> Need {
        let marks = self.marks[self.index.rows_of(blob)].iter().copied();
        marks
            .max()
            .filter(|_| !self.is_purged(blob))
            .unwrap_or(Need::None)
    }

    pub(super) fn usage(&self, table: &Table) -> Usage {
        let entries = table
            .entries
            .iter()
            .map(|entry| (entry.blob, entry.weight()));
        let lists = table.lists.iter().map(|list| (list.blob, list.weight()));
        let cut_off = table.cut_off.iter().map(|blob| (*blob, 0));
        let mut usage = Usage::default();
        for (blob, weight) in entries.chain(lists).chain(cut_off) {
            match self.need(blob) {
                Need::Live => usage.live_bytes += weight,
                Need::Grace => {}
                Need::None => {
                    usage.has_garbage |= blob.size <= SMALL_BLOB_BYTES;
                    usage.has_purged |= self.is_purged(blob) || self.purged_pieces.contains(&blob);
                }
            }
        }
        usage
    }

    /// Returns `true` if a purge after number `erased` may have left pieces that no list refers to,
    /// because the list was garbage-collected or never written. Any garbage may then be such a
    /// piece.
    pub(super) fn may_have_unlisted_pieces(&self, erased: u64) -> bool {
        let purges = self.state.blob_purges.list().into_iter();
        let mut purges = purges.filter(|(purge, _)| purge.number > erased && !purge.is_small);
        purges.any(|(_, hashes)| !hashes.iter().any(|hash| self.found.contains(&hash.0)))
    }

    /// Returns the number of pieces of purged blobs that are retained because other blobs share
    /// them.
    pub(super) fn shared_pieces(&self) -> usize {
        let pieces = self.purged_pieces.iter();
        pieces
            .filter(|piece| self.need(**piece) > Need::None)
            .count()
    }

    fn is_purged(&self, blob: Digest) -> bool {
        self.state.blob_purges.contains(&blob.hash)
    }

    fn is_held(&self, blob: Digest) -> bool {
        let mut packs = self.index.packs_of(blob);
        packs.any(|pack| !self.retired.contains(&pack.id))
    }
}
