//! Eviction candidates: the segments and files of the store, in order of last use.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
};

use parking_lot::{Mutex, MutexGuard};
use weir_cluster::Digest;

use super::policy::{Candidate, CandidateId, CandidateSource, EvictionOrder, Rank};
use crate::store::{
    core::Core,
    files,
    index::{
        Index, Prefix, SmallEntry, prefix_of,
        retention::{AtomicRetention, Moment, Retention},
    },
    segments::{Segment, contents, record::record_len},
};

/// Everything that may be evicted, in order.
#[derive(Default)]
pub(crate) struct CandidateList {
    /// Candidates not in the order yet: no more than fit on the volume. A blocking
    /// mutex: held to add and to take.
    arrived: Mutex<Vec<(Rank, u32)>>,
    /// A blocking mutex: held during a whole eviction. No thread that an eviction waits
    /// for needs it.
    order: Mutex<EvictionOrder>,
    /// `true` if a retention pass has ended since the order was locked last.
    is_released: AtomicBool,
    /// Store time at which the first leased candidate may go, as of the last eviction; 0 if
    /// there is none.
    next_lease_end: AtomicU32,
}

impl CandidateList {
    /// Adds a new file.
    pub(crate) fn add_file(&self, digest: &Digest, retention: Retention) {
        let rank = (
            retention.last_use(),
            CandidateId::File(prefix_of(&digest.hash), digest.space.namespace),
        );
        self.arrived().push((rank, retention.protected_until()));
    }

    /// Adds a segment that was sealed.
    pub(crate) fn add_segment(&self, number: u32, index: &Index) {
        let (last_use, leased_until) = index.counts().eviction_rank(number);
        let rank = (last_use, CandidateId::Segment(number));
        self.arrived().push((rank, leased_until));
    }

    /// Adds all segments and files of a store which nobody uses yet.
    pub(crate) fn add_all(core: &Core) {
        for segment in core.segments.all() {
            core.candidates.add_segment(segment.number, &core.index);
        }
        core.index.each_shard(|shard| {
            for entry in &shard.large {
                core.candidates
                    .add_file(&entry.digest, entry.retention.load());
            }
        });
        drop(core.candidates.order(core));
    }

    /// Has what was kept examined again, as a retention pass has ended.
    pub(crate) fn release(&self) {
        self.is_released.store(true, Relaxed);
    }

    /// Remembers when leases next free some space, for those who cannot wait for the order.
    pub(super) fn note_next_lease_end(&self, order: &EvictionOrder) {
        let end = order.next_lease_end().unwrap_or(0);
        self.next_lease_end.store(end, Relaxed);
    }

    pub(super) fn next_lease_end(&self) -> u32 {
        self.next_lease_end.load(Relaxed)
    }

    /// Locks the order, with the newest candidates in it.
    pub(crate) fn order(&self, core: &Core) -> MutexGuard<'_, EvictionOrder> {
        let mut order = self.order.lock();
        let arrived = std::mem::take(&mut *self.arrived());
        for (rank, leased_until) in arrived {
            order.add(rank, leased_until);
        }
        if self.is_released.swap(false, Relaxed) {
            order.release();
        }
        order.sweep(|id| match id {
            CandidateId::Segment(number) => core.segments.get(*number).is_some(),
            CandidateId::File(prefix, namespace) => core.index.file(prefix, *namespace).is_some(),
        });
        order
    }

    fn arrived(&self) -> MutexGuard<'_, Vec<(Rank, u32)>> {
        self.arrived.lock()
    }
}

/// Reads candidates from the index, at one moment.
pub(crate) struct CandidateReader<'a> {
    core: &'a Core,
    moment: Moment,
    /// Blobs of the last one.
    loaded: Vec<Digest>,
}

impl<'a> CandidateReader<'a> {
    pub(crate) fn new(core: &'a Core, moment: Moment) -> Self {
        Self {
            core,
            moment,
            loaded: Vec::new(),
        }
    }

    fn segment(&mut self, number: u32) -> Option<Candidate> {
        let segment = self.core.segments.get(number)?;
        let mut candidate = Candidate::new(segment.end());
        for blob in blobs_in(self.core, &segment) {
            candidate.count(record_len(blob.size()), &blob.retention, self.moment);
            self.loaded.push(blob.digest());
        }
        Some(candidate)
    }

    fn file(&mut self, prefix: &Prefix, namespace: u32) -> Option<Candidate> {
        let (digest, retention) = self.core.index.file(prefix, namespace)?;
        let bytes = files::file_len(digest.size)?;
        let mut candidate = Candidate::new(bytes);
        candidate.count(bytes, &AtomicRetention::new(retention), self.moment);
        self.loaded.push(digest);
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
        self.core.index.clear_second_chance(&self.loaded);
    }
}

/// Blobs in a sealed segment, in order of offset.
pub(crate) fn blobs_in(core: &Core, segment: &Arc<Segment>) -> Vec<SmallEntry> {
    let (index, number) = (&core.index, segment.number);
    let file = core.segments.file(&*core.volume.disk, segment);
    let table = file.and_then(|file| contents::read(&*file, segment.end()));
    let listed = table.ok().flatten().map(|table| table.entries);
    let found = listed
        .iter()
        .flatten()
        .map(|entry| index.small_at(number, entry));
    let mut blobs: Vec<SmallEntry> = found.flatten().collect();
    // Counted last: blobs may go meanwhile, and none comes.
    if (blobs.len() as u64) < index.counts().blobs_in(number) {
        blobs = index.search_segment(number);
        blobs.sort_unstable_by_key(|blob| blob.location);
    }
    blobs
}
