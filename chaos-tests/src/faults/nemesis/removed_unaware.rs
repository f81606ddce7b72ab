//! Fault `removed-unaware`: a node is removed while it is cut off, and then hears the
//! others again.

use anyhow::Result;
use rand::{SeedableRng, rngs::SmallRng};

use super::{Fault, Target, lost_alone::cut_off, refusal::insist_refused};
use crate::{faults::rig::switch::Layer, harness::fleet::Fleet};

/// A node is cut off and removed as dead, and then hears the others again: it
/// must be told, and end. Healed by a new node under the same name.
pub(super) struct RemovedUnaware {
    rng: SmallRng,
    victim: Option<usize>,
    layer: Option<Layer>,
}

impl RemovedUnaware {
    /// One whose victim follows from the seed.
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
        insist_refused(fleet, victim, "removed-unaware")?;
        fleet.replace(victim)
    }
}
