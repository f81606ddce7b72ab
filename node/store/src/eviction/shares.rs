//! Storage shares: isolated instances that exceed their share are evicted from first.
//!
//! Each isolated instance has its own namespace, so its bytes can be counted separately. In a full
//! store, an instance that is over its share loses its least recently used blobs before any other
//! instance loses anything. Its uploads may replace only its own blobs, and are otherwise rejected.
//! Shares are soft limits: while there is free space, every instance may exceed its share. However,
//! leased and retained blobs cannot be evicted, so they must not occupy the unused shares of other
//! instances.
//!
//! Eviction candidates are found by scanning the index, since nothing else needs that order. The
//! result is cached, and scans take at most a twentieth of the time.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Instant,
};

use parking_lot::{Mutex, RwLock};
use weir_core::{Error, types::units::display::bytes_text};

use super::{
    policy::CandidateId,
    protected::{ProtectedBytes, SCAN_DUTY_CYCLE},
    removal::Remover,
};
use crate::{
    clock::Clock,
    index::Index,
    layout::prefix_of,
    lease_state::{AtomicLeaseState, LeaseState},
    segments::Segments,
    volume::{REJECTION_AGE, Volume},
};

/// Divisors of the segment size. Evicting a segment is worth copying the rest if a quarter of it is
/// over a share or, if no segment has that much, a 32nd.
const YIELDS: [u64; 2] = [4, 32];

/// Enforces the storage shares of isolated instances, which are identified by their namespace.
pub(crate) struct Shares {
    segment_bytes: u64,
    volume: Arc<Volume>,
    clock: Arc<Clock>,
    index: Arc<Index>,
    segments: Arc<Segments>,
    /// Each namespace's share, as a percentage of the high-water mark. The blocking lock is held
    /// only briefly.
    percent: RwLock<HashMap<u32, u8>>,
    /// The cached eviction candidates. This blocking mutex is held during an eviction.
    last_scan: Mutex<OverShareScan>,
    /// The result of the last scan for protected bytes. The blocking lock is held only to read or
    /// replace it.
    protected: RwLock<ProtectedBytes>,
    /// This blocking mutex is held during a scan for `protected`, on a thread that may block.
    scanning: Mutex<()>,
    /// The time of the last rejection. The blocking mutex is held only to read or replace it.
    rejected: Mutex<Option<Instant>>,
}

/// The eviction candidates of instances that are over their share, in reverse eviction order.
#[derive(Default)]
struct OverShareScan {
    candidates: Vec<(u32, CandidateId)>,
    next_scan_at: Option<Instant>,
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
            protected: RwLock::default(),
            scanning: Mutex::default(),
            rejected: Mutex::default(),
        }
    }

    pub(crate) fn set(&self, percent: HashMap<u32, u8>) {
        *self.percent.write() = percent;
    }

    /// Returns the namespaces that use more than their share.
    fn over_share(&self) -> HashSet<u32> {
        let high_water = self.volume.high_water();
        let percent = self.percent.read();
        let over = percent.iter().filter(|(namespace, percent)| {
            let share = high_water / 100 * u64::from(**percent);
            self.index.counts().bytes_of(**namespace) > share
        });
        over.map(|(namespace, _)| *namespace).collect()
    }

    /// Returns `true` if the store is nearly full and the namespace is over its share, so that a
    /// new replica in it would be evicted again.
    pub(crate) fn is_over_share(&self, namespace: u32) -> bool {
        namespace > 0
            && self.volume.used() > self.volume.high_water() / 8 * 7
            && self.over_share().contains(&namespace)
    }

    /// Returns `true` if an upload must first evict blobs of its own instance, because the store is
    /// full and the instance is over its share.
    pub(crate) fn must_evict_own(&self, namespace: u32, bytes: u64) -> bool {
        namespace > 0
            && self.volume.used().saturating_add(bytes) > self.volume.high_water()
            && self.over_share().contains(&namespace)
    }

    /// Returns `true` if an upload might take up the unused shares of other instances. This is a
    /// cheap check that assumes that all blobs are protected.
    pub(crate) fn may_crowd_others(&self, namespace: u32, bytes: u64) -> bool {
        let stored = |namespace| self.index.counts().bytes_of(namespace);
        namespace > 0 && self.crowds_others(namespace, bytes, self.volume.used(), stored)
    }

    /// Rejects an upload if its instance's protected blobs would then take up another instance's
    /// unused share.
    pub(crate) fn check_reserved(&self, namespace: u32, bytes: u64) -> Result<(), Error> {
        let protected = self.protected.read().estimate(&self.index);
        let of = |namespace| protected.get(&namespace).copied().unwrap_or(0);
        if self.crowds_others(namespace, bytes, protected.values().sum(), of) {
            Err(self.reject(
                bytes,
                "the rest is reserved for the shares of other instances",
            ))
        } else {
            Ok(())
        }
    }

    /// Returns `true` if adding `bytes` would exceed the namespace's share and leave less free
    /// space than the unused shares of the others. `of` returns the bytes of one namespace, and
    /// `all` is their total.
    fn crowds_others(&self, namespace: u32, bytes: u64, all: u64, of: impl Fn(u32) -> u64) -> bool {
        let high_water = self.volume.high_water();
        let percent = self.percent.read();
        let share = |percent: &u8| high_water / 100 * u64::from(*percent);
        let is_over = |own| of(namespace).saturating_add(bytes) > share(own);
        let others = percent.iter().filter(|(other, _)| **other != namespace);
        let unused = others.map(|(other, percent)| share(percent).saturating_sub(of(*other)));
        let unused: u64 = unused.sum();
        percent.get(&namespace).is_some_and(is_over)
            && unused > 0
            && (all + unused).saturating_add(bytes) > high_water
    }

    pub(crate) fn has_current_scan(&self) -> bool {
        self.protected.read().is_current()
    }

    /// Counts the protected bytes of each namespace, unless the last scan is still current. Blocks.
    pub(crate) fn scan(&self) {
        let _scanning = self.scanning.lock();
        if !self.has_current_scan() {
            let scanned = ProtectedBytes::scan(&self.index, self.index.moment(self.clock.now()));
            *self.protected.write() = scanned;
        }
    }

    /// Returns the error for an upload of an instance that is over its share, and whose blobs are
    /// all protected.
    pub(crate) fn reject(&self, bytes: u64, reason: &str) -> Error {
        let reason = format!(
            "{reason}, and this instance has more than its share, all of which is retained or was \
             uploaded, looked up or read within the period of the setting `lease`; give it a \
             larger share in the access rules, or try again later"
        );
        self.reject_because(bytes, &reason)
    }

    /// Returns the error for an upload of an instance that is over its share. This is a configured
    /// limit, so it is not reported as a problem of the volume.
    pub(crate) fn reject_because(&self, bytes: u64, reason: &str) -> Error {
        *self.rejected.lock() = Some(Instant::now());
        Error::Exhausted(format!("no space for {}: {reason}", bytes_text(bytes)))
    }

    pub(crate) fn has_just_rejected(&self) -> bool {
        self.rejected
            .lock()
            .is_some_and(|at| at.elapsed() < REJECTION_AGE)
    }

    /// Scans the index for evictable segments and files in the namespaces in `over`.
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
                let digest = &entry.digest;
                let lease_state = entry.lease_state.load();
                if may_go(digest.space.namespace, lease_state) {
                    let id = CandidateId::File(prefix_of(&digest.hash), digest.space.namespace);
                    found.push((lease_state.last_use(), id));
                }
            }
        });
        let mut worthwhile = YIELDS.into_iter().map(|part| {
            let min_bytes = self.segment_bytes / part;
            let segments = segments
                .iter()
                .filter(|(_, (bytes, _))| *bytes >= min_bytes);
            let ranked = segments.map(|(number, (_, used))| (*used, CandidateId::Segment(*number)));
            ranked.collect::<Vec<_>>()
        });
        found.extend(
            worthwhile
                .find(|segments| !segments.is_empty())
                .unwrap_or_default(),
        );
        found.sort_unstable_by(|one, other| other.cmp(one));
        found
    }

    /// Frees up to `want` bytes from instances that are over their share. Returns `true` if it
    /// freed that much, or if no instance is over its share any more.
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
                if scan
                    .next_scan_at
                    .is_some_and(|next_scan_at| begun < next_scan_at)
                {
                    return Ok(false);
                }
                scan.candidates = self.find_over_share(&over);
                scan.next_scan_at = Some(Instant::now() + SCAN_DUTY_CYCLE.pause(begun.elapsed()));
                continue;
            };
            let now = self.clock.now();
            let should_evict = |namespace: u32, lease_state: &AtomicLeaseState| {
                // Read the time and the retention pass again, because the lease may have been
                // renewed since the scan.
                let moment = self.index.moment(self.clock.now());
                over.contains(&namespace) && !lease_state.load().is_protected(moment)
            };
            match id {
                CandidateId::Segment(number) => {
                    // The active segment cannot be evicted.
                    if self
                        .segments
                        .get(number)
                        .is_some_and(|segment| !segment.is_active())
                    {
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
