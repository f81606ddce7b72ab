//! Eviction: frees space. [`policy`] chooses the segments and files, [`removal`] deletes them.

mod candidate;
pub(crate) mod candidates;
mod compaction;
pub(crate) mod horizon;
pub(crate) mod permit;
pub(crate) mod policy;
mod protected;
pub(crate) mod removal;
pub(crate) mod shares;

use std::sync::Arc;

use weir_core::Error;

use self::{
    candidate::Cut,
    candidates::CandidateList,
    compaction::Compaction,
    horizon::Horizon,
    permit::EvictionPermit,
    policy::{CandidateId, Demand, Plan, Rank},
    removal::Remover,
    shares::Shares,
};
use crate::{
    clock::Clock, index::Index, lease_state::AtomicLeaseState, segments::Segments, volume::Volume,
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
        let need = need.saturating_sub(given);
        let demand = Demand {
            bytes: demand.bytes.saturating_sub(given),
            ..demand
        };
        let mut order = self.candidates.order();
        let Plan { victims, freed } = order.plan(
            demand,
            now,
            &mut self.candidates.reader(self.index.moment(now)),
        );
        self.candidates.publish(&mut order);
        if freed < need {
            return Ok(Evicted {
                freed: given,
                evictable: given + freed,
            });
        }
        let mut outcome = self.remove(&victims, now);
        if let Err(Error::Exhausted(_)) = outcome {
            // On a full disk, nothing can be copied. Evicting whole candidates frees the space for
            // that.
            let whole = victims
                .iter()
                .filter(|((_, id), _)| !self.has_protected(*id, now));
            let whole = whole.map(|(rank, cut)| {
                (
                    *rank,
                    Cut {
                        last_use: now,
                        ..*cut
                    },
                )
            });
            self.remove(&whole.collect::<Vec<_>>(), now)?;
        }
        for (rank, _) in victims
            .iter()
            .filter(|((_, id), _)| !self.candidates.exists(id))
        {
            order.remove(rank);
            if let Err(Error::Exhausted(_)) = outcome {
                outcome = Ok(());
            }
        }
        outcome?;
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
        if now < self.index.lease_floor(now) {
            Ok(false)
        } else {
            self.shares.evict(&self.remover, want)
        }
    }

    /// Carries out the cuts of a plan.
    fn remove(&self, victims: &[(Rank, Cut)], now: u32) -> Result<(), Error> {
        let mut compaction = Compaction::new(&self.remover, now);
        for ((_, id), cut) in victims {
            let is_due = |_, lease_state: &AtomicLeaseState| {
                let state = lease_state.load();
                let is_due =
                    state.last_use() <= cut.last_use && !state.is_protected(self.index.moment(now));
                if is_due {
                    self.horizon.raise(state.last_use());
                }
                is_due
            };
            match id {
                CandidateId::Segment(number) => compaction.evict(*number, &is_due)?,
                CandidateId::File(prefix, namespace) => {
                    if let Some(file) = self.index.file(prefix, *namespace) {
                        self.remover.evict_file(&file, now, &is_due)?;
                    }
                }
            }
        }
        compaction.finish()
    }

    /// Returns `true` if the candidate is a segment with a leased or retained blob.
    fn has_protected(&self, id: CandidateId, now: u32) -> bool {
        let CandidateId::Segment(number) = id else {
            return false;
        };
        self.segments.get(number).is_some_and(|segment| {
            let mut blobs = self.segments.blobs_in(&self.index, &segment).into_iter();
            blobs.any(|blob| blob.lease_state.load().is_protected(self.index.moment(now)))
        })
    }
}
