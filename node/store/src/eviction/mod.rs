//! Eviction: frees space. [`policy`] chooses the segments and files, [`removal`] deletes them.

pub(crate) mod candidates;
pub(crate) mod horizon;
pub(crate) mod permit;
pub(crate) mod policy;
mod protected;
pub(crate) mod removal;
pub(crate) mod shares;

use std::sync::Arc;

use weir_core::Error;

use self::{
    candidates::CandidateList,
    horizon::Horizon,
    permit::EvictionPermit,
    policy::{CandidateId, Demand, Plan},
    removal::Remover,
    shares::Shares,
};
use crate::{
    clock::Clock,
    index::Index,
    lease_state::{AtomicLeaseState, EvictionClass},
    segments::Segments,
    volume::Volume,
};

/// The result of an eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Evicted {
    /// The number of bytes that were freed.
    pub(crate) freed: u64,
    /// The upper bound of the bytes that the eviction could have freed.
    pub(crate) evictable: u64,
}

/// Plans and runs evictions. All methods block.
pub(crate) struct Eviction {
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) candidates: Arc<CandidateList>,
    pub(crate) horizon: Arc<Horizon>,
    pub(crate) shares: Arc<Shares>,
    pub(crate) remover: Arc<Remover>,
    pub(crate) permit: Arc<EvictionPermit>,
}

impl Eviction {
    /// Frees the number of bytes in `demand`, or as many as possible. Evicts nothing if fewer than
    /// `need` bytes can be freed, since that would not help the waiting write.
    pub(crate) fn evict(&self, need: u64, demand: Demand) -> Result<Evicted, Error> {
        self.volume.check_writable()?;
        self.permit.check()?;
        let now = self.clock.now();
        if now < self.index.lease_floor(now) {
            return Ok(Evicted::default());
        }
        let before = self.volume.used();
        if !demand.only_segments {
            self.shares.evict(&self.remover, demand.bytes)?;
        }
        let given = before.saturating_sub(self.volume.used());
        let (need, demand) = (
            need.saturating_sub(given),
            Demand {
                bytes: demand.bytes.saturating_sub(given),
                ..demand
            },
        );
        let mut order = self.candidates.order();
        let Plan { victims, freed } = order.plan(
            demand,
            now,
            &mut self.candidates.reader(self.index.moment(now)),
        );
        self.candidates.note_next_lease_end(&order);
        if freed < need {
            return Ok(Evicted {
                freed: given,
                evictable: given + freed,
            });
        }
        let is_cold = |_, lease_state: &AtomicLeaseState| {
            let is_cold = lease_state.eviction_class(self.index.moment(now)) == EvictionClass::Cold;
            if is_cold {
                self.horizon.raise(lease_state.access());
            }
            is_cold
        };
        // On a full disk, surviving blobs cannot be moved. Evicting candidates without survivors
        // frees the space for that.
        let (mut disk_full_error, mut is_any_removed) = (None, false);
        for rank in victims {
            let is_removed = match rank.1 {
                CandidateId::Segment(number)
                    if disk_full_error.is_some() && self.has_survivors(number, now) =>
                {
                    false
                }
                CandidateId::Segment(number) => {
                    match self.remover.evict_segment(number, now, &is_cold) {
                        Err(error @ Error::Exhausted(_)) => {
                            disk_full_error = Some(error);
                            false
                        }
                        is_removed => is_removed?,
                    }
                }
                CandidateId::File(prefix, namespace) => match self.index.file(&prefix, namespace) {
                    Some(file) => self.remover.evict_file(&file, now, &is_cold)?,
                    None => true,
                },
            };
            if is_removed {
                order.remove(&rank);
                is_any_removed = true;
            }
        }
        if let Some(error) = disk_full_error.filter(|_| !is_any_removed) {
            return Err(error);
        }
        Ok(Evicted {
            freed: before.saturating_sub(self.volume.used()),
            evictable: given + freed,
        })
    }

    /// Frees up to `want` bytes from instances that are over their share. Returns `true` if it
    /// freed that much, or if no instance is over its share any more.
    pub(crate) fn evict_over_shares(&self, want: u64) -> Result<bool, Error> {
        self.volume.check_writable()?;
        self.permit.check()?;
        let now = self.clock.now();
        match now < self.index.lease_floor(now) {
            true => Ok(false),
            false => self.shares.evict(&self.remover, want),
        }
    }

    /// Returns `true` if evicting a segment would require moving some of its blobs.
    fn has_survivors(&self, number: u32, now: u32) -> bool {
        let moment = self.index.moment(now);
        self.segments.get(number).is_some_and(|segment| {
            let mut blobs = self.segments.blobs_in(&self.index, &segment).into_iter();
            blobs.any(|blob| blob.lease_state.eviction_class(moment) != EvictionClass::Cold)
        })
    }
}
