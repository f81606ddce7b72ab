//! Frees space for waiting writes, and briefly remembers when no space could be freed.

use std::sync::Arc;

use weir_core::Error;

use crate::{
    admission::Admission,
    clock::Clock,
    eviction::{Eviction, policy::Demand},
    headroom::Resource,
    volume::Volume,
};

/// The number of seconds for which a failed search for space is not repeated.
const REJECTION_SECONDS: u32 = 10;

/// Maximum number of segments that one round frees beyond what is needed. Writes and closing the
/// store wait for the round to finish.
const ROUND_SEGMENTS: u64 = 8;

/// Runs evictions on the maintenance thread. See the [module](self).
pub(crate) struct Evictor {
    segment_bytes: u64,
    volume: Arc<Volume>,
    clock: Arc<Clock>,
    eviction: Arc<Eviction>,
    admission: Arc<Admission>,
    /// The number of bytes that were evictable at the last failed attempt. It is valid until the
    /// store time `until`, so that writes that need more are rejected cheaply.
    evictable: u64,
    until: u32,
    /// The last use time of the last rejected replica, and the store time until which replicas no
    /// newer than it are rejected without a search.
    rejected: Option<(u32, u32)>,
}

impl Evictor {
    pub(crate) fn new(
        segment_bytes: u64,
        volume: Arc<Volume>,
        clock: Arc<Clock>,
        eviction: Arc<Eviction>,
        admission: Arc<Admission>,
    ) -> Self {
        Self {
            segment_bytes,
            volume,
            clock,
            eviction,
            admission,
            evictable: u64::MAX,
            until: 0,
            rejected: None,
        }
    }

    /// Frees space for an upload of `bytes`.
    pub(super) fn free_for_upload(&mut self, bytes: u64) -> Result<(), Error> {
        let volume = &self.volume;
        let Some(max_used) = volume.limit().checked_sub(bytes) else {
            return Err(self.admission.no_space(bytes));
        };
        let used = volume.used();
        let need = used.saturating_sub(max_used);
        if need == 0 {
            return Ok(());
        }
        let want = used.saturating_sub(max_used.min(volume.high_water()));
        // If blobs were used at the last moment and therefore survived, the writer tries again.
        if self.evict(need, want)? >= need || self.volume.used() <= max_used {
            Ok(())
        } else {
            Err(self.admission.no_space(bytes))
        }
    }

    /// Frees space for a replica below the high-water mark, evicting only blobs that were used
    /// before it. If there are none, the replica would itself be evicted next, so it is declined
    /// from now on.
    pub(super) fn free_for_replica(&mut self, bytes: u64, last_use: u32) -> Result<(), Error> {
        let volume = &self.volume;
        let rejected = || {
            Error::Exhausted(format!(
                "no free space for {bytes} bytes without evicting more recently used blobs"
            ))
        };
        let Some(max_used) = volume.high_water().checked_sub(bytes) else {
            return Err(rejected());
        };
        let want = volume.used().saturating_sub(max_used);
        if want == 0 {
            return Ok(());
        }
        let now = self.clock.now();
        if let Some((latest, until)) = self.rejected
            && last_use <= latest
            && now < until
        {
            return Err(rejected());
        }
        let want = Demand {
            before: last_use,
            ..Demand::of(want)
        };
        let evicted = self.eviction.evict(want.bytes, want)?;
        if evicted.freed > 0 {
            (self.evictable, self.until) = (u64::MAX, 0);
        }
        // If uploads have taken the space in the meantime, the writer tries again.
        if evicted.evictable >= want.bytes || volume.used() <= max_used {
            return Ok(());
        }
        self.eviction.horizon.raise(last_use);
        self.rejected = Some((last_use, now.saturating_add(REJECTION_SECONDS)));
        Err(rejected())
    }

    /// Frees space for an upload of an instance that is over its share, evicting only from such
    /// instances.
    pub(super) fn free_from_shares(&self, bytes: u64) -> Result<(), Error> {
        let volume = &self.volume;
        let max_used = volume.high_water().saturating_sub(bytes);
        let want = volume.used().saturating_sub(max_used);
        if self.eviction.evict_over_shares(want)? || volume.used() <= max_used {
            Ok(())
        } else {
            Err(match self.admission.explain_unknown_leases() {
                Some(reason) => self.eviction.shares.reject_because(
                    bytes,
                    &format!(
                        "this node is full, this instance has more than its share, and {reason}"
                    ),
                ),
                None => self.eviction.shares.reject(bytes, "this node is full"),
            })
        }
    }

    /// Evicts until enough of `resource` is available for an upload of `blobs` blobs.
    pub(super) fn free_resource(&self, resource: Resource, blobs: u64) -> Result<(), Error> {
        while !self.admission.headroom.fits(resource, blobs) {
            if !self.evict_one(resource)? {
                return Err(self.admission.exhausted(resource));
            }
        }
        Ok(())
    }

    /// Runs one round of eviction to bring index memory and inodes below their high-water marks.
    /// Returns `true` if another round should follow.
    pub(super) fn free_resources_ahead(&self) -> bool {
        let has_evicted = |resource| {
            self.admission.headroom.is_above_high_water(resource)
                && self.evict_one(resource).unwrap_or(false)
        };
        let fills_round = |resource| (0..ROUND_SEGMENTS).all(|_| has_evicted(resource));
        Resource::ALL.map(fills_round).contains(&true)
    }

    /// Evicts the next segment or file. Returns `false` if there is none.
    fn evict_one(&self, resource: Resource) -> Result<bool, Error> {
        let demand = Demand {
            only_segments: resource == Resource::Index,
            ..Demand::of(1)
        };
        let evicted = self.eviction.evict(0, demand)?;
        self.volume.refresh_inodes();
        Ok(evicted.evictable > 0)
    }

    /// Runs one round of eviction towards the high-water mark, so that writes do not have to wait.
    /// Returns `true` if another round should follow. Errors are left for the next write that needs
    /// space to report.
    pub(super) fn free_ahead(&mut self) -> bool {
        let volume = &self.volume;
        // Do not evict what compression will probably free, as long as uploads still have space.
        let spare = volume.limit().saturating_sub(volume.high_water());
        let expected = self.admission.compressible_bytes().min(spare) / 2;
        let want = volume.used().saturating_sub(volume.high_water() + expected);
        let evictable = self.evict(0, want).unwrap_or(0);
        (self.round_bytes()..want).contains(&evictable)
    }

    fn round_bytes(&self) -> u64 {
        ROUND_SEGMENTS * self.segment_bytes
    }

    /// Runs one round of eviction towards `want` bytes, provided that at least `need` bytes can be
    /// freed. Returns the number of evictable bytes found.
    fn evict(&mut self, need: u64, want: u64) -> Result<u64, Error> {
        let known = self.clock.now() < self.until;
        if want == 0 || (known && self.evictable < need) {
            return Ok(0);
        }
        let demand = Demand::of;
        let round = want.min(need.saturating_add(self.round_bytes()));
        let evicted = match self.eviction.evict(need, demand(round)) {
            // On a full disk, only candidates without surviving blobs help, and those may come
            // later in the order.
            Err(Error::Exhausted(_)) if round < want => self.eviction.evict(need, demand(want))?,
            evicted => evicted?,
        };
        let until = self.clock.now().saturating_add(REJECTION_SECONDS);
        (self.evictable, self.until) = if evicted.evictable < need {
            (evicted.evictable, until)
        } else {
            (u64::MAX, 0)
        };
        if evicted.freed > 0 {
            tracing::debug!(bytes = evicted.freed, "evicted blobs");
        }
        Ok(evicted.evictable)
    }
}
