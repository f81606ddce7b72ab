//! Faults `disk-full` and `inodes-full`: a volume runs out of free space or inodes.

use std::time::Duration;

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde_json::{Value, json};

use super::{Fault, NEEDED_RESTART, Target};
use crate::harness::{
    fleet::{Fleet, row},
    wait::until,
};

/// Timeout for a node to use its volume again after space is freed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Uses up the free space or the inodes of a volume. Healed by freeing them, without a restart: the
/// node must recover by itself.
pub(super) struct DiskFull {
    rng: SmallRng,
    inodes: bool,
    victim: Option<usize>,
}

impl DiskFull {
    /// Creates a fault that uses up the free space, except for a small random amount.
    pub(super) fn bytes(seed: u64) -> DiskFull {
        DiskFull {
            rng: SmallRng::seed_from_u64(seed),
            inodes: false,
            victim: None,
        }
    }

    /// Creates a fault that uses up the inodes.
    pub(super) fn inodes(seed: u64) -> DiskFull {
        DiskFull {
            inodes: true,
            ..DiskFull::bytes(seed)
        }
    }
}

impl Fault for DiskFull {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = Target::Any.pick_one(fleet, &mut self.rng)?;
        self.victim = Some(victim);
        // Leave no space, or so little that the node fills it immediately.
        let spare = [0, 1 << 20][self.rng.random_range(0..2)];
        let spare = (!self.inodes).then_some(spare);
        fleet.fill(victim, spare)
    }

    fn victims(&self) -> &[usize] {
        self.victim.as_slice()
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        let Some(victim) = self.victim else {
            return Ok(());
        };
        fleet.remove_ballast(victim)?;
        // Healing the other faults of the step may need this node for a quorum.
        fleet.revive(victim)
    }

    fn check_recovery(&mut self, fleet: &mut Fleet) -> Result<()> {
        if let Some(victim) = self.victim.take() {
            let name = fleet.node(victim).name.clone();
            let takes_part = |status: Value| {
                !status["leader"].is_null() && row(&status, &name)["volume"] == "ok"
            };
            let recovered = until("a node to use its volume again", RECOVERY_TIMEOUT, || {
                let is_back =
                    fleet.has_ended(victim)? || fleet.status(victim).is_ok_and(takes_part);
                Ok(is_back.then_some(()))
            });
            if recovered.is_err() {
                let detail = json!({"node": fleet.node(victim).name, "fault": if self.inodes { "inodes-full" } else { "disk-full" }});
                fleet.events().enter(NEEDED_RESTART, detail);
            }
            // A node is allowed to exit when it cannot write.
            if recovered.is_err() || fleet.has_ended(victim)? {
                fleet.kill(victim);
                fleet.start_node(victim)?;
            }
        }
        Ok(())
    }
}
