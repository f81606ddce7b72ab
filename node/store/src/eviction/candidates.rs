//! Eviction candidates: the segments and files of the store, in order of last use.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
};

use parking_lot::{Mutex, MutexGuard};
use weir_core::Digest;

use super::policy::{Candidate, CandidateId, CandidateSource, EvictionOrder, Rank};
use crate::{
    index::Index,
    layout::{Prefix, prefix_of},
    lease_state::{LeaseState, Moment},
    segments::Segments,
};

/// All segments and files that may be evicted, in eviction order.
pub(crate) struct CandidateList {
    index: Arc<Index>,
    segments: Arc<Segments>,
    /// New candidates that have not been added to `order` yet. The list is bounded by what fits on
    /// the volume. The blocking mutex is held only to add or take entries.
    arrived: Mutex<Vec<(Rank, u32)>>,
    /// The eviction order. This blocking mutex is held during a whole eviction. An eviction never
    /// waits for a thread that takes it.
    order: Mutex<EvictionOrder>,
    /// `true` if a retention pass has ended since `order` was last locked.
    is_released: AtomicBool,
    /// The store time at which the first leased candidate becomes evictable, as of the last
    /// eviction, or 0 if there is none.
    next_lease_end: AtomicU32,
}

impl CandidateList {
    /// Builds the list from all segments and files. The store must not be in use yet.
    pub(crate) fn new(index: Arc<Index>, segments: Arc<Segments>) -> Self {
        let list = Self {
            index,
            segments,
            arrived: Mutex::default(),
            order: Mutex::default(),
            is_released: AtomicBool::new(false),
            next_lease_end: AtomicU32::new(0),
        };
        for segment in list.segments.all() {
            list.add_segment(segment.number);
        }
        list.index.each_shard(|shard| {
            for entry in &shard.large {
                list.add_file(&entry.digest, entry.lease_state.load());
            }
        });
        drop(list.order());
        list
    }

    /// Adds the file of a new large blob as a candidate.
    pub(crate) fn add_file(&self, digest: &Digest, lease_state: LeaseState) {
        let rank = (
            lease_state.last_use(),
            CandidateId::File(prefix_of(&digest.hash), digest.space.namespace),
        );
        self.arrived().push((rank, lease_state.protected_until()));
    }

    /// Adds a newly sealed segment as a candidate.
    pub(crate) fn add_segment(&self, number: u32) {
        let (last_use, leased_until) = self.index.counts().eviction_rank(number);
        let rank = (last_use, CandidateId::Segment(number));
        self.arrived().push((rank, leased_until));
    }

    /// Schedules a sealed segment to be examined again, because blobs were dropped from it.
    pub(crate) fn reconsider(&self, number: u32) {
        if self.segments.get(number).is_some_and(|it| !it.is_active()) {
            let (last_use, _) = self.index.counts().eviction_rank(number);
            self.order()
                .reconsider((last_use, CandidateId::Segment(number)));
        }
    }

    /// Schedules all retained candidates to be examined again, because a retention pass has ended.
    pub(crate) fn release(&self) {
        self.is_released.store(true, Relaxed);
    }

    /// Records when the next lease expires, for callers that cannot wait to lock `order`.
    pub(super) fn note_next_lease_end(&self, order: &EvictionOrder) {
        let end = order.next_lease_end().unwrap_or(0);
        self.next_lease_end.store(end, Relaxed);
    }

    pub(crate) fn next_lease_end(&self) -> u32 {
        self.next_lease_end.load(Relaxed)
    }

    /// Locks the eviction order, after adding the newly arrived candidates to it.
    pub(crate) fn order(&self) -> MutexGuard<'_, EvictionOrder> {
        let mut order = self.order.lock();
        let arrived = std::mem::take(&mut *self.arrived());
        for (rank, leased_until) in arrived {
            order.add(rank, leased_until);
        }
        if self.is_released.swap(false, Relaxed) {
            order.release();
        }
        order.sweep(|id| match id {
            CandidateId::Segment(number) => self.segments.get(*number).is_some(),
            CandidateId::File(prefix, namespace) => self.index.file(prefix, *namespace).is_some(),
        });
        order
    }

    /// Returns a reader that evaluates candidates as of `moment`.
    pub(super) fn reader(&self, moment: Moment) -> CandidateReader<'_> {
        CandidateReader {
            index: &self.index,
            segments: &self.segments,
            moment,
            loaded: Vec::new(),
        }
    }

    fn arrived(&self) -> MutexGuard<'_, Vec<(Rank, u32)>> {
        self.arrived.lock()
    }
}

/// Loads the state of candidates from the index, evaluated at a fixed `Moment`.
pub(crate) struct CandidateReader<'a> {
    index: &'a Index,
    segments: &'a Segments,
    moment: Moment,
    /// The blobs of the most recently loaded candidate.
    loaded: Vec<Digest>,
}

impl CandidateReader<'_> {
    fn segment(&mut self, number: u32) -> Option<Candidate> {
        let segment = self.segments.get(number)?;
        let mut candidate = Candidate::new(segment.end());
        for blob in self.segments.blobs_in(self.index, &segment) {
            candidate.count(blob.extent.stored_len(), &blob.lease_state, self.moment);
            self.loaded.push(blob.digest());
        }
        Some(candidate)
    }

    fn file(&mut self, prefix: &Prefix, namespace: u32) -> Option<Candidate> {
        let file = self.index.file(prefix, namespace)?;
        let bytes = file.extent.stored_len();
        let mut candidate = Candidate::new(bytes);
        candidate.count(bytes, &file.lease_state, self.moment);
        self.loaded.push(file.digest);
        Some(candidate)
    }
}

impl CandidateSource for CandidateReader<'_> {
    fn load(&mut self, id: CandidateId) -> Option<Candidate> {
        self.loaded.clear();
        match id {
            CandidateId::Segment(number) => self.segment(number),
            CandidateId::File(prefix, namespace) => self.file(&prefix, namespace),
        }
    }

    fn clear_second_chance(&mut self) {
        self.index.clear_second_chance(&self.loaded);
    }
}
