//! Evictor: frees space for writes that wait for it, and remembers when there was
//! none.

use std::sync::Arc;

use weir_core::Error;

use crate::{
    admission::Admission,
    clock::Clock,
    eviction::{Eviction, policy::Demand},
    headroom::Resource,
    volume::Volume,
};

/// Seconds for which a vain search for space is not repeated.
const REJECTION_SECONDS: u32 = 10;

/// Segments that one round frees beyond what is needed: writes and the close of the store
/// wait for its end.
const ROUND_SEGMENTS: u64 = 8;

/// See the [module](self).
pub(crate) struct Evictor {
    segment_bytes: u64,
    volume: Arc<Volume>,
    clock: Arc<Clock>,
    eviction: Arc<Eviction>,
    admission: Arc<Admission>,
    /// Most bytes that could be freed at the last vain attempt. Valid up to the
    /// store time `until`, so that writes that need more are rejected at little
    /// cost.
    evictable: u64,
    until: u32,
    /// Replicas last used then or earlier are rejected until that store time.
    refused: Option<(u32, u32)>,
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
            refused: None,
        }
    }

    /// Frees space for an upload of `bytes`.
    pub(super) fn free_for_upload(&mut self, bytes: u64) -> Result<(), Error> {
        let volume = &self.volume;
        let Some(most) = volume.limit().checked_sub(bytes) else {
            return Err(self.admission.no_space(bytes));
        };
        let used = volume.used();
        let need = used.saturating_sub(most);
        if need == 0 {
            return Ok(());
        }
        let want = used.saturating_sub(most.min(volume.high_water()));
        // Blobs used at the last moment have stayed: then the writer asks again.
        match self.evict(need, want)? >= need || self.volume.used() <= most {
            true => Ok(()),
            false => Err(self.admission.no_space(bytes)),
        }
    }

    /// Frees space for a replica, below the high-water mark and from blobs used
    /// before it only. Where there are none, the replica would be the next to be
    /// evicted: from here on it is declined.
    pub(super) fn free_for_replica(&mut self, bytes: u64, last_use: u32) -> Result<(), Error> {
        let volume = &self.volume;
        let refused = || {
            Error::Exhausted(format!(
                "no free space for {bytes} bytes without evicting more recently used blobs"
            ))
        };
        let Some(most) = volume.high_water().checked_sub(bytes) else {
            return Err(refused());
        };
        let want = volume.used().saturating_sub(most);
        if want == 0 {
            return Ok(());
        }
        let now = self.clock.now();
        if let Some((latest, until)) = self.refused
            && last_use <= latest
            && now < until
        {
            return Err(refused());
        }
        let want = Demand {
            before: last_use,
            ..Demand::of(want)
        };
        let evicted = self.eviction.evict(want.bytes, want)?;
        if evicted.freed > 0 {
            (self.evictable, self.until) = (u64::MAX, 0);
        }
        // Uploads may have taken the space meanwhile: then the writer asks again.
        if evicted.evictable >= want.bytes || volume.used() <= most {
            return Ok(());
        }
        self.eviction.horizon.raise(last_use);
        self.refused = Some((last_use, now.saturating_add(REJECTION_SECONDS)));
        Err(refused())
    }

    /// Frees space for an upload of an instance that is over its share, from such instances
    /// alone.
    pub(super) fn free_of_shares(&self, bytes: u64) -> Result<(), Error> {
        let volume = &self.volume;
        let most = volume.high_water().saturating_sub(bytes);
        let want = volume.used().saturating_sub(most);
        match self.eviction.evict_over_shares(want)? || volume.used() <= most {
            true => Ok(()),
            false => Err(self.eviction.shares.reject(bytes, "this node is full")),
        }
    }

    /// Evicts until an upload of so many blobs has enough of a resource.
    pub(super) fn free_resource(&self, resource: Resource, blobs: u64) -> Result<(), Error> {
        while !self.admission.headroom.fits(resource, blobs) {
            if !self.evict_one(resource)? {
                return Err(self.admission.exhausted(resource));
            }
        }
        Ok(())
    }

    /// Evicts a round towards the high-water marks of the other resources. Returns `true` if another
    /// should follow.
    pub(super) fn free_resources_ahead(&self) -> bool {
        let has_evicted = |resource| {
            self.admission.headroom.is_above_high_water(resource)
                && self.evict_one(resource).unwrap_or(false)
        };
        let fills_round = |resource| (0..ROUND_SEGMENTS).all(|_| has_evicted(resource));
        Resource::ALL.map(fills_round).contains(&true)
    }

    /// Evicts the segment or file that is next; `false` if there is none.
    fn evict_one(&self, resource: Resource) -> Result<bool, Error> {
        let demand = Demand {
            only_segments: resource == Resource::Index,
            ..Demand::of(1)
        };
        let evicted = self.eviction.evict(0, demand)?;
        self.volume.refresh_inodes();
        Ok(evicted.evictable > 0)
    }

    /// Evicts towards the high-water mark, before a write has to wait. Returns `true` if
    /// another round should follow. A failure is reported to the next write that asks.
    pub(super) fn free_ahead(&mut self) -> bool {
        let volume = &self.volume;
        // What compression will probably free is not evicted, as long as uploads have space left.
        let spare = volume.limit().saturating_sub(volume.high_water());
        let expected = self.admission.compressible_bytes().min(spare) / 2;
        let want = volume.used().saturating_sub(volume.high_water() + expected);
        let evictable = self.evict(0, want).unwrap_or(0);
        (self.round_bytes()..want).contains(&evictable)
    }

    fn round_bytes(&self) -> u64 {
        ROUND_SEGMENTS * self.segment_bytes
    }

    /// Evicts a round of `want` bytes, if at least `need` can go; returns how many could.
    fn evict(&mut self, need: u64, want: u64) -> Result<u64, Error> {
        let known = self.clock.now() < self.until;
        if want == 0 || (known && self.evictable < need) {
            return Ok(0);
        }
        let demand = Demand::of;
        let round = want.min(need.saturating_add(self.round_bytes()));
        let evicted = match self.eviction.evict(need, demand(round)) {
            // On a full disk only what goes as a whole helps, and that may come later.
            Err(Error::Exhausted(_)) if round < want => self.eviction.evict(need, demand(want))?,
            evicted => evicted?,
        };
        let until = self.clock.now().saturating_add(REJECTION_SECONDS);
        (self.evictable, self.until) = match evicted.evictable < need {
            true => (evicted.evictable, until),
            false => (u64::MAX, 0),
        };
        if evicted.freed > 0 {
            tracing::debug!(bytes = evicted.freed, "evicted blobs");
        }
        Ok(evicted.evictable)
    }
}
