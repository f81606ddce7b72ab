//! Fault `names`: addresses that lead to the wrong node.

use anyhow::{Result, ensure};
use rand::{SeedableRng, rngs::SmallRng};

use super::{Fault, target::shuffled};
use crate::harness::fleet::Fleet;

/// Swaps the addresses of two members, which simulates wrong DNS records. A caller of one reaches
/// the other, and must reject it. Healed by swapping the addresses back.
pub(super) struct Names {
    rng: SmallRng,
    swapped: Option<(usize, usize)>,
}

impl Names {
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
        ensure!(members.len() > 1, "the cluster has fewer than two members");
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
