//! Eviction horizon: a full store declines blobs that it would evict again.
//!
//! A store that has evicted a blob would also evict any blob that was used no later. It therefore
//! declines such replicas. Otherwise repair would keep restoring what eviction removes. The horizon
//! is the latest use time of any blob that was evicted, or rejected for lack of space, since the
//! store was opened. It never moves back, but applies only while space is short.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// A blob older than the horizon is accepted only if 1/`HYSTERESIS` of the space below the
/// high-water mark is free. Eviction frees one segment or file at a time, and if that were enough,
/// the same blobs would come back immediately.
const HYSTERESIS: u64 = 8;

/// The store time before which a blob's last use causes it to be declined. With 0, no blob is
/// declined.
#[derive(Default)]
pub(crate) struct Horizon(AtomicU32);

/// The used space and the high-water mark of a store, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FillLevel {
    pub(crate) used: u64,
    pub(crate) high_water: u64,
}

impl Horizon {
    /// Advances the horizon past the last use of a blob that was evicted or rejected.
    pub(crate) fn raise(&self, last_use: u32) {
        self.0.fetch_max(last_use.saturating_add(1), Relaxed);
    }

    /// Returns `true` if an unleased blob with this last use and size would already have been
    /// evicted.
    pub(crate) fn declines(&self, last_use: u32, bytes: u64, fill: FillLevel) -> bool {
        let low_water = fill.high_water - fill.high_water / HYSTERESIS;
        last_use < self.0.load(Relaxed) && fill.used.saturating_add(bytes) > low_water
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        eviction::{
            candidate::Candidate,
            policy::{CandidateId, CandidateSource, Demand, EvictionOrder},
        },
        lease_state::{LeaseState, Moment},
    };

    const HIGH_WATER: u64 = 10_000;

    #[test]
    fn what_was_used_no_later_is_declined_until_there_is_space() {
        let horizon = Horizon::default();
        let fill = |used| FillLevel {
            used,
            high_water: HIGH_WATER,
        };
        assert!(!horizon.declines(0, 10, fill(HIGH_WATER)));
        horizon.raise(50);
        horizon.raise(40);
        for (last_use, used, declined) in [
            (50, HIGH_WATER, true),
            (51, HIGH_WATER, false),
            (0, HIGH_WATER, true),
            (50, 8_740, false),
            (50, 8_741, true),
        ] {
            assert_eq!(horizon.declines(last_use, 10, fill(used)), declined);
        }
    }

    #[derive(Debug, Clone)]
    struct Blob {
        id: u8,
        bytes: u64,
        last_use: u32,
        leased: bool,
    }

    /// A model of a store that holds only files and is offered replicas.
    #[derive(Default)]
    struct Model {
        held: Vec<Blob>,
        order: EvictionOrder,
        horizon: Horizon,
    }

    const NOW: u32 = 100;

    impl CandidateSource for Vec<Blob> {
        fn load(&mut self, id: CandidateId) -> Option<Candidate> {
            let blob = self.iter().find(|blob| blob.id() == id)?;
            let mut candidate = Candidate::new(blob.bytes);
            candidate.count(blob.bytes, blob.lease_state(), Moment { now: NOW, pass: 0 });
            Some(candidate)
        }
    }

    impl Blob {
        fn id(&self) -> CandidateId {
            CandidateId::File([self.id; 16], 0)
        }

        fn lease_state(&self) -> LeaseState {
            LeaseState {
                access: self.last_use,
                lease_end: if self.leased { 2 * NOW } else { 0 },
                pass: 0,
            }
        }
    }

    impl Model {
        fn used(&self) -> u64 {
            self.held.iter().map(|blob| blob.bytes).sum()
        }

        fn free_space(&mut self, bytes: u64, before: u32) -> bool {
            let bytes = (self.used() + bytes).saturating_sub(HIGH_WATER);
            let want = Demand {
                bytes,
                before,
                only_segments: false,
            };
            let plan = self.order.plan(want, NOW, &mut self.held);
            if plan.freed < bytes {
                return false;
            }
            for (rank, _) in plan.victims {
                self.order.remove(&rank);
                self.horizon.raise(rank.0);
                self.held.retain(|blob| blob.id() != rank.1);
            }
            true
        }

        /// Offers a replica to the model. Returns `true` if that changed anything.
        fn offer(&mut self, blob: &Blob) -> bool {
            let fill = FillLevel {
                used: self.used(),
                high_water: HIGH_WATER,
            };
            let is_present = self.held.iter().any(|held| held.id == blob.id);
            if is_present
                || (!blob.leased && self.horizon.declines(blob.last_use, blob.bytes, fill))
            {
                return false;
            }
            let before = if blob.leased { u32::MAX } else { blob.last_use };
            if self.free_space(blob.bytes, before) {
                let rank = (blob.last_use, blob.id());
                self.order.add(rank, blob.lease_state().lease_end);
                self.held.push(blob.clone());
                return true;
            }
            if !blob.leased {
                self.horizon.raise(blob.last_use);
            }
            !blob.leased
        }
    }

    proptest! {
        #[test]
        fn offers_come_to_rest(
            blobs in prop::collection::vec((100..4_000u64, 0..50u32, any::<bool>()), 1..40),
        ) {
            let blobs: Vec<_> = (0..)
                .zip(blobs)
                .map(|(id, (bytes, last_use, leased))| Blob { id, bytes, last_use, leased })
                .collect();
            let mut model = Model::default();
            // Each round permanently settles at least one blob.
            let is_settled = (0..=blobs.len()).any(|_| {
                let came_of = blobs.iter().filter(|blob| model.offer(blob)).count();
                came_of == 0
            });
            prop_assert!(is_settled);
            prop_assert!(model.used() <= HIGH_WATER);
        }
    }
}
