//! Shares: isolated instances that take more than theirs give first.
//!
//! Each isolated instance has a namespace of its own, so its bytes can be told from those of
//! others. One that is over its share of a full store loses what it used least recently, before
//! anything of others goes; and its uploads take the place of its own blobs alone, or are
//! rejected. Shares are soft: while there is space, everybody has more.
//!
//! Candidates for eviction are found by a scan of the index, since nobody needs that order
//! otherwise. They are remembered, and a scan takes a twentieth of the time at most.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, RwLock};
use weir_core::{Error, throttle::DutyCycle};

use super::{policy::CandidateId, removal::Remover};
use crate::{
    clock::Clock,
    index::Index,
    layout::prefix_of,
    lease_state::{AtomicLeaseState, LeaseState},
    segments::Segments,
    volume::Volume,
};

/// Of scans of the whole index.
const SCANS: DutyCycle =
    DutyCycle::new(19.0, Duration::from_secs(600)).at_least(Duration::from_secs(1));

/// Parts of a segment that have to be over a share for the copying of the rest to be worth it: a
/// quarter or, if no segment has so much, a 32nd.
const YIELDS: [u64; 2] = [4, 32];

/// The shares of isolated instances, by the namespaces of their blobs.
pub(crate) struct Shares {
    segment_bytes: u64,
    volume: Arc<Volume>,
    clock: Arc<Clock>,
    index: Arc<Index>,
    segments: Arc<Segments>,
    /// Percent of the bytes up to the high-water mark. A blocking lock: held to read it.
    percent: RwLock<HashMap<u32, u8>>,
    /// A blocking mutex: held during an eviction.
    last_scan: Mutex<OverShareScan>,
}

/// Candidates of instances over their share, the last to go first.
#[derive(Default)]
struct OverShareScan {
    candidates: Vec<(u32, CandidateId)>,
    again_at: Option<Instant>,
}

impl Shares {
    pub(crate) fn new(
        segment_bytes: u64,
        volume: Arc<Volume>,
        clock: Arc<Clock>,
        index: Arc<Index>,
        segments: Arc<Segments>,
    ) -> Self {
        Self {
            segment_bytes,
            volume,
            clock,
            index,
            segments,
            percent: RwLock::default(),
            last_scan: Mutex::default(),
        }
    }

    pub(crate) fn set(&self, percent: HashMap<u32, u8>) {
        *self.percent.write() = percent;
    }

    /// Namespaces that take more than their share.
    fn over_share(&self) -> HashSet<u32> {
        let high_water = self.volume.high_water();
        let percent = self.percent.read();
        let over = percent.iter().filter(|(namespace, percent)| {
            let share = high_water / 100 * u64::from(**percent);
            self.index.counts().bytes_of(**namespace) > share
        });
        over.map(|(namespace, _)| *namespace).collect()
    }

    /// `true` for a blob of an instance that is over its share, which would be evicted again.
    pub(crate) fn is_over_share(&self, namespace: u32) -> bool {
        namespace > 0
            && self.volume.used() > self.volume.high_water() / 8 * 7
            && self.over_share().contains(&namespace)
    }

    /// `true` if an upload has to evict blobs of its own instance first: the store is full, and the
    /// instance is over its share.
    pub(crate) fn must_evict_own(&self, namespace: u32, bytes: u64) -> bool {
        namespace > 0
            && self.volume.used().saturating_add(bytes) > self.volume.high_water()
            && self.over_share().contains(&namespace)
    }

    /// Looks for what may go of these namespaces.
    fn find_over_share(&self, over: &HashSet<u32>) -> Vec<(u32, CandidateId)> {
        let mut segments: HashMap<u32, (u64, u32)> = HashMap::new();
        let mut found = Vec::new();
        let moment = self.index.moment(self.clock.now());
        let may_go = |namespace: u32, lease_state: LeaseState| {
            over.contains(&namespace) && !lease_state.is_protected(moment)
        };
        self.index.each_shard(|shard| {
            for entry in shard.small.iter() {
                let lease_state = entry.lease_state.load();
                if may_go(entry.key.namespace, lease_state) {
                    let (bytes, last_use) =
                        segments.entry(entry.extent.location.segment).or_default();
                    *bytes += entry.extent.stored_len();
                    *last_use = lease_state.last_use().max(*last_use);
                }
            }
            for entry in &shard.large {
                let (digest, lease_state) = (&entry.digest, entry.lease_state.load());
                if may_go(digest.space.namespace, lease_state) {
                    let id = CandidateId::File(prefix_of(&digest.hash), digest.space.namespace);
                    found.push((lease_state.last_use(), id));
                }
            }
        });
        let mut worthwhile = YIELDS.into_iter().map(|part| {
            let least = self.segment_bytes / part;
            let segments = segments.iter().filter(|(_, (bytes, _))| *bytes >= least);
            let ranked = segments.map(|(number, (_, used))| (*used, CandidateId::Segment(*number)));
            ranked.collect::<Vec<_>>()
        });
        found.extend(worthwhile.find(|it| !it.is_empty()).unwrap_or_default());
        found.sort_unstable_by(|one, other| other.cmp(one));
        found
    }

    /// Frees so many bytes of instances that are over their share, or as many as possible.
    /// Returns `true` if they have given enough: so many, or all that was over.
    pub(super) fn evict(&self, remover: &Remover, want: u64) -> Result<bool, Error> {
        if self.percent.read().is_empty() {
            return Ok(true);
        }
        let before = self.volume.used();
        let mut scan = self.last_scan.lock();
        while before.saturating_sub(self.volume.used()) < want {
            let over = self.over_share();
            if over.is_empty() {
                return Ok(true);
            }
            let Some((_, id)) = scan.candidates.pop() else {
                let begun = Instant::now();
                if scan.again_at.is_some_and(|again_at| begun < again_at) {
                    return Ok(false);
                }
                scan.candidates = self.find_over_share(&over);
                scan.again_at = Some(Instant::now() + SCANS.pause(begun.elapsed()));
                continue;
            };
            let now = self.clock.now();
            let should_evict = |namespace: u32, lease_state: &AtomicLeaseState| {
                // Its lease may have been renewed since, and the moment with it.
                let moment = self.index.moment(self.clock.now());
                over.contains(&namespace) && !lease_state.load().is_protected(moment)
            };
            match id {
                CandidateId::Segment(number) => {
                    // The active one is none of the candidates.
                    if self.segments.get(number).is_some_and(|it| !it.is_active()) {
                        remover.evict_segment(number, now, &should_evict)?;
                    }
                }
                CandidateId::File(prefix, namespace) => {
                    if let Some(file) = self.index.file(&prefix, namespace) {
                        remover.evict_file(&file, now, &should_evict)?;
                    }
                }
            }
        }
        Ok(true)
    }
}
