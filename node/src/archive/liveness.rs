//! The mark phase of garbage collection: which rows of the index some ref needs. Pure.
//!
//! Marks go by fingerprint, so a collision keeps garbage, and never loses a blob.

use std::{collections::HashSet, sync::Arc};

use weir_cluster::{
    Digest,
    state::{ClusterState, archive::PackId},
};

use super::{index::Index, pack::Table};

/// Marks, in three passes: [`Self::inspect`] each table, [`Self::mark`] each closure, and
/// [`Self::mark_pieces`] of each table.
pub(super) struct Liveness {
    index: Arc<Index>,
    state: Arc<ClusterState>,
    retired: HashSet<PackId>,
    marks: Vec<bool>,
    /// Large blobs with a piece that no pack in use holds.
    broken: HashSet<Digest>,
    /// Large blobs that are purged, or contain a purged piece.
    purged: HashSet<Digest>,
    /// Their pieces, which are erased unless another blob needs them.
    purged_pieces: HashSet<Digest>,
}

/// The result of marking a closure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Closure {
    Complete,
    Incomplete,
}

/// How much of a pack is needed.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Usage {
    pub(super) live_bytes: u64,
    pub(super) has_purged: bool,
}

impl Liveness {
    pub(super) fn new(
        index: Arc<Index>,
        state: Arc<ClusterState>,
        retired: HashSet<PackId>,
    ) -> Self {
        Self {
            marks: vec![false; index.rows()],
            index,
            state,
            retired,
            broken: HashSet::new(),
            purged: HashSet::new(),
            purged_pieces: HashSet::new(),
        }
    }

    /// Notes the large blobs of a pack that are broken or purged.
    pub(super) fn inspect(&mut self, table: &Table) {
        for list in &table.lists {
            let mut blobs = list.pieces.iter().chain([&list.blob]);
            if blobs.any(|blob| self.is_purged(*blob)) {
                self.purged.insert(list.blob);
                self.purged_pieces.extend(&list.pieces);
            } else if !list.pieces.iter().all(|piece| self.is_held(*piece)) {
                self.broken.insert(list.blob);
            }
        }
    }

    /// Marks blobs. Purged ones are left out: the purge removes their refs.
    pub(super) fn mark(&mut self, blobs: &[Digest]) -> Closure {
        let mut closure = Closure::Complete;
        for blob in blobs {
            if self.is_purged(*blob) {
                continue;
            }
            self.marks[self.index.rows_of(*blob)].fill(true);
            if !self.is_held(*blob) || self.broken.contains(blob) {
                closure = Closure::Incomplete;
            }
        }
        closure
    }

    pub(super) fn mark_pieces(&mut self, table: &Table) {
        for list in &table.lists {
            if self.is_live(list.blob) {
                self.mark(&list.pieces);
            }
        }
    }

    pub(super) fn is_live(&self, blob: Digest) -> bool {
        !self.is_purged(blob) && self.marks[self.index.rows_of(blob)].contains(&true)
    }

    pub(super) fn usage(&self, table: &Table) -> Usage {
        let entries = table.entries.iter().map(|it| (it.blob, it.weight()));
        let lists = table.lists.iter().map(|it| (it.blob, it.weight()));
        let mut usage = Usage::default();
        for (blob, weight) in entries.chain(lists) {
            if self.is_live(blob) {
                usage.live_bytes += weight;
            } else {
                usage.has_purged |= self.is_purged(blob) || self.purged_pieces.contains(&blob);
            }
        }
        usage
    }

    fn is_purged(&self, blob: Digest) -> bool {
        self.state.blob_purges.contains(&blob.hash) || self.purged.contains(&blob)
    }

    fn is_held(&self, blob: Digest) -> bool {
        let mut packs = self.index.packs_of(blob);
        packs.any(|pack| !self.retired.contains(&pack.id))
    }
}
