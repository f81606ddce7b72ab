//! Eviction candidates: the segments and files of the store, in order of last use.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed},
};

use parking_lot::{Mutex, MutexGuard};
use weir_core::{Digest, blob::SMALL_BLOB_BYTES};

use super::{
    candidate::Candidate,
    policy::{CandidateId, CandidateSource, EvictionOrder, Rank},
};
use crate::{
    index::Index,
    layout::{Prefix, contents::Contents, prefix_of, segment::SEGMENT_HEADER},
    lease_state::{LeaseState, Moment},
    segments::Segments,
};

/// All segments and files that may be evicted, in eviction order.
pub(crate) struct CandidateList {
    segment_bytes: u64,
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
    /// The value of [`EvictionOrder::stranded_bytes`] at the last eviction.
    stranded_bytes: AtomicU64,
}

impl CandidateList {
    /// Builds the list from all segments and files.
    pub(crate) fn new(segment_bytes: u64, index: Arc<Index>, segments: Arc<Segments>) -> Self {
        let list = Self {
            segment_bytes,
            index,
            segments,
            arrived: Mutex::default(),
            order: Mutex::default(),
            is_released: AtomicBool::new(false),
            next_lease_end: AtomicU32::new(0),
            stranded_bytes: AtomicU64::new(0),
        };
        list.rank_all();
        list
    }

    /// Discards the order, and ranks all sealed segments and files again.
    pub(crate) fn rank_all(&self) {
        let mut order = self.order();
        *order = EvictionOrder::new(self.segment_bytes);
        for segment in self
            .segments
            .all()
            .iter()
            .filter(|segment| !segment.is_active())
        {
            self.add_segment(segment.number);
        }
        self.index.each_shard(|shard| {
            for entry in &shard.large {
                self.add_file(&entry.digest, entry.lease_state.load());
            }
        });
        // The marks with which blobs were written may have expired since.
        self.release();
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

    /// Moves blobs to the front of the eviction order. They still wait for the end of their leases.
    pub(crate) fn demote(&self, digests: &[Digest], now: u32) {
        for digest in digests {
            let Some(lease_state) = self.index.demote(digest, now) else {
                continue;
            };
            if digest.size > SMALL_BLOB_BYTES {
                self.add_file(digest, lease_state);
            } else if let Some(number) = self.index.locate(digest).map(|location| location.segment)
                && self
                    .index
                    .counts()
                    .lower_oldest_use(number, lease_state.last_use())
                && self
                    .segments
                    .get(number)
                    .is_some_and(|segment| !segment.is_active())
            {
                self.add_segment(number);
            }
        }
    }

    /// Schedules a sealed segment to be examined again, because blobs were dropped from it.
    pub(crate) fn reconsider(&self, number: u32) {
        if self
            .segments
            .get(number)
            .is_some_and(|segment| !segment.is_active())
        {
            let (last_use, _) = self.index.counts().eviction_rank(number);
            self.order()
                .reconsider((last_use, CandidateId::Segment(number)));
        }
    }

    /// Schedules all retained candidates to be examined again, because a retention pass has ended.
    pub(crate) fn release(&self) {
        self.is_released.store(true, Relaxed);
    }

    /// Publishes the figures of `order` for callers that cannot wait to lock it.
    pub(super) fn publish(&self, order: &mut EvictionOrder) {
        let end = order.next_lease_end().unwrap_or(0);
        self.next_lease_end.store(end, Relaxed);
        self.stranded_bytes
            .store(order.stranded_bytes(|id| self.exists(id)), Relaxed);
    }

    pub(crate) fn stranded_bytes(&self) -> u64 {
        self.stranded_bytes.load(Relaxed)
    }

    pub(super) fn exists(&self, id: &CandidateId) -> bool {
        match id {
            CandidateId::Segment(number) => self.segments.get(*number).is_some(),
            CandidateId::File(prefix, namespace) => self.index.file(prefix, *namespace).is_some(),
        }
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
        order.sweep(|id| self.exists(id));
        order
    }

    /// Returns a reader that evaluates candidates as of `moment`.
    pub(super) fn reader(&self, moment: Moment) -> CandidateReader<'_> {
        CandidateReader {
            index: &self.index,
            segments: &self.segments,
            moment,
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
}

impl CandidateReader<'_> {
    fn segment(&mut self, number: u32) -> Option<Candidate> {
        let segment = self.segments.get(number)?;
        // The header and the table of contents are not dead bytes, since a copy needs them too.
        let table = |records| Contents::default().len_with(records);
        let mut candidate = Candidate::new(segment.end().saturating_sub(SEGMENT_HEADER + table(0)));
        for blob in self.segments.blobs_in(self.index, &segment) {
            let bytes = blob.extent.stored_len() + table(1) - table(0);
            candidate.count(bytes, blob.lease_state.load(), self.moment);
        }
        Some(candidate)
    }

    fn file(&mut self, prefix: &Prefix, namespace: u32) -> Option<Candidate> {
        let file = self.index.file(prefix, namespace)?;
        let bytes = file.extent.stored_len();
        let mut candidate = Candidate::new(bytes);
        candidate.count(bytes, file.lease_state.load(), self.moment);

        Some(candidate)
    }
}

impl CandidateSource for CandidateReader<'_> {
    fn load(&mut self, id: CandidateId) -> Option<Candidate> {
        match id {
            CandidateId::Segment(number) => self.segment(number),
            CandidateId::File(prefix, namespace) => self.file(&prefix, namespace),
        }
    }
}
