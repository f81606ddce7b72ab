//! Fault `zone-loss`: a whole zone fails and comes back.

use anyhow::Result;
use rand::{SeedableRng, rngs::SmallRng};

use super::{Fault, Target};
use crate::harness::fleet::Fleet;

/// Maximum number of attempts to pick a different zone than last time. There may be only one zone.
const MAX_ATTEMPTS: usize = 32;

/// Stops all nodes of a zone at the same instant: by a power cut if they have their own volumes,
/// otherwise by SIGKILL. Avoids the zone of the previous power cut.
pub(super) struct ZoneLoss {
    rng: SmallRng,
    victims: Vec<usize>,
}

impl ZoneLoss {
    pub(super) fn new(seed: u64) -> ZoneLoss {
        ZoneLoss {
            rng: SmallRng::seed_from_u64(seed),
            victims: Vec::new(),
        }
    }
}

impl Fault for ZoneLoss {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let zone = |number: usize| fleet.node(number).zone.clone();
        let last = fleet.cuts().last().map(|cut| zone(cut.node));
        for _ in 0..MAX_ATTEMPTS {
            self.victims = Target::Zone.pick(fleet, &mut self.rng)?;
            if self.victims.first().map(|victim| zone(*victim)) != last {
                break;
            }
        }
        if fleet.has_testbed() {
            return fleet.power_cut(&self.victims, None);
        }
        for number in &self.victims {
            fleet.kill(*number);
        }
        Ok(())
    }

    fn victims(&self) -> &[usize] {
        &self.victims
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        for number in self.victims.drain(..) {
            fleet.revive(number)?;
        }
        Ok(())
    }
}
