//! Faults `frozen-disk…`: writes to a volume neither finish nor fail.

use anyhow::Result;
use rand::{SeedableRng, rngs::SmallRng};
use serde_json::json;

use super::{Fault, Target};
use crate::{faults::rig::volume::Frozen, harness::fleet::Fleet};

/// Freezes the file system of a running node. Healed by thawing it, without a restart.
pub(super) struct FrozenDisk {
    rng: SmallRng,
    target: Target,
    victims: Vec<usize>,
    frozen: Option<Frozen>,
}

impl FrozenDisk {
    pub(super) fn new(seed: u64, target: Target) -> FrozenDisk {
        FrozenDisk {
            rng: SmallRng::seed_from_u64(seed),
            target,
            victims: Vec::new(),
            frozen: None,
        }
    }
}

impl Fault for FrozenDisk {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = self.target.pick_one(fleet, &mut self.rng)?;
        let node = fleet.node(victim);
        fleet.events().enter("frozen", json!({"node": node.name}));
        self.frozen = Some(node.volume()?.freeze()?);
        self.victims.push(victim);
        Ok(())
    }

    fn victims(&self) -> &[usize] {
        &self.victims
    }

    fn heal(&mut self, _: &mut Fleet) -> Result<()> {
        self.frozen = None;
        self.victims.clear();
        Ok(())
    }
}
