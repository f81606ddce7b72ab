//! Fault `names`: addresses that lead to the wrong node.

use anyhow::{Result, ensure};
use rand::{SeedableRng, rngs::SmallRng};

use super::{Fault, target::shuffled};
use crate::harness::fleet::Fleet;

/// Two members exchange their addresses, which is what wrong names come to:
/// whoever calls one of them reaches the other, and must not believe it.
/// Healed by exchanging them again.
pub(super) struct Names {
    rng: SmallRng,
    swapped: Option<(usize, usize)>,
}

impl Names {
    /// One whose victims follow from the seed.
    pub(super) fn new(seed: u64) -> Names {
        Names {
            rng: SmallRng::seed_from_u64(seed),
            swapped: None,
        }
    }
}

impl Fault for Names {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let members = shuffled(fleet.members(), &mut self.rng);
        ensure!(members.len() > 1, "there are no two members");
        fleet.swap_addresses(members[0], members[1])?;
        self.swapped = Some((members[0], members[1]));
        Ok(())
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        match self.swapped.take() {
            Some((one, two)) => fleet.swap_addresses(one, two),
            None => Ok(()),
        }
    }
}
