//! Fault `removed-unaware`: a node is removed while it is partitioned, and then reconnects.

use anyhow::Result;
use rand::{SeedableRng, rngs::SmallRng};

use super::{Fault, Target, lost_alone::cut_off, rejection::expect_rejection};
use crate::{faults::rig::switch::Layer, harness::fleet::Fleet};

/// Isolates a node, and removes it as dead. When the partition heals, the node must learn of its
/// removal and exit. Healed by joining a new node under the same name.
pub(super) struct RemovedUnaware {
    rng: SmallRng,
    victim: Option<usize>,
    layer: Option<Layer>,
}

impl RemovedUnaware {
    pub(super) fn new(seed: u64) -> RemovedUnaware {
        RemovedUnaware {
            rng: SmallRng::seed_from_u64(seed),
            victim: None,
            layer: None,
        }
    }
}

impl Fault for RemovedUnaware {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = Target::Any.pick_one(fleet, &mut self.rng)?;
        self.layer = Some(cut_off(fleet, &[victim])?);
        self.victim = Some(victim);
        fleet.remove_dead(victim)
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        if let Some(layer) = self.layer.take() {
            fleet.testbed()?.switch().lift(layer);
        }
        let Some(victim) = self.victim.take() else {
            return Ok(());
        };
        expect_rejection(fleet, victim, "removed-unaware")?;
        fleet.replace(victim)
    }
}
