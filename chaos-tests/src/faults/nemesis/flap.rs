//! Fault `flap`: a node is paused and resumed repeatedly.

use anyhow::Result;
use rand::{SeedableRng, rngs::SmallRng};

use super::{Fault, Target};
use crate::harness::fleet::Fleet;

/// Alternates SIGSTOP and SIGCONT, with a period of about a second. Healed by SIGCONT.
pub(super) struct Flap {
    rng: SmallRng,
    target: Target,
    victims: Vec<usize>,
    is_paused: bool,
}

impl Flap {
    pub(super) fn new(seed: u64, target: Target) -> Flap {
        Flap {
            rng: SmallRng::seed_from_u64(seed),
            target,
            victims: Vec::new(),
            is_paused: false,
        }
    }
}

impl Fault for Flap {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        self.victims = self.target.pick(fleet, &mut self.rng)?;
        Ok(())
    }

    fn tick(&mut self, fleet: &mut Fleet, _passed: f64) -> Result<()> {
        self.is_paused = !self.is_paused;
        for number in &self.victims {
            // Another fault may have killed the node.
            match fleet.node(*number).pid() {
                Some(_) if self.is_paused => fleet.pause(*number)?,
                _ => fleet.resume(*number)?,
            }
        }
        Ok(())
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        for number in self.victims.drain(..) {
            fleet.resume(number)?;
        }
        Ok(())
    }
}
