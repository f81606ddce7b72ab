//! Faults `power-cut…` and `torn-cut…`: machines lose all or some of their unsynced writes.

use std::time::Duration;

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{Fault, Target};
use crate::{
    faults::rig::faultdisk::{Keep, Slow},
    harness::{fleet::Fleet, wait::until},
};

/// How long to wait for unsynced writes. Even an idle node writes occasionally.
const UNSYNCED_TIMEOUT: Duration = Duration::from_secs(3);

/// Sync latency before a torn cut. Slower syncs leave more unsynced writes to tear.
const SYNC_MS: std::ops::Range<u64> = 30..60;

/// Stops the volume and the process at the same instant. Healed by restarting the nodes one at a
/// time.
pub(super) struct PowerCut {
    rng: SmallRng,
    target: Target,
    is_torn: bool,
    victims: Vec<usize>,
}

impl PowerCut {
    /// Creates a power cut that loses all unsynced writes.
    pub(super) fn new(seed: u64, target: Target) -> PowerCut {
        PowerCut {
            rng: SmallRng::seed_from_u64(seed),
            target,
            is_torn: false,
            victims: Vec::new(),
        }
    }

    /// Creates a power cut that keeps a random subset of the unsynced writes, or of their blocks.
    pub(super) fn torn(seed: u64, target: Target) -> PowerCut {
        PowerCut {
            is_torn: true,
            ..PowerCut::new(seed, target)
        }
    }
}

impl Fault for PowerCut {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        self.victims = self.target.pick(fleet, &mut self.rng)?;
        if !self.is_torn {
            return fleet.power_cut(&self.victims, None);
        }
        let keep = [Keep::Some, Keep::Torn][self.rng.random_range(0..2)];
        let seed = self.rng.random::<u64>();
        for number in &self.victims {
            let slow = Slow {
                sync_ms: SYNC_MS,
                ..Slow::default()
            };
            fleet.slow_disk(*number, slow)?;
        }
        let volume = fleet.node(self.victims[0]).volume()?;
        // A timeout only means that there are no unsynced writes to lose.
        let _ = until("writes that are not synced", UNSYNCED_TIMEOUT, || {
            Ok((volume.disk_status()?.unsynced_bytes > 0).then_some(()))
        });
        let cut = fleet.power_cut(&self.victims, Some((keep, seed)));
        let lifted = self
            .victims
            .iter()
            .map(|number| fleet.clear_disk_faults(*number));
        cut.and(lifted.collect())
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
