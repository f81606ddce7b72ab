//! Fault `old-image`: a volume is rolled back to an older copy.

use std::{path::PathBuf, time::Duration};

use anyhow::Result;
use rand::{SeedableRng, rngs::SmallRng};

use super::{Fault, Target, rejection::expect_rejection};
use crate::harness::{fleet::Fleet, wait::until};

/// Timeout for a node to start, and for the cluster to record the start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Copies a volume, and restarts the node on that copy halfway through the step, as if from a
/// backup. The node has then forgotten what it acknowledged since the copy, so the cluster must
/// reject it. Healed by replacing the node.
pub(super) struct OldImage {
    rng: SmallRng,
    victim: Option<usize>,
    copy: Option<PathBuf>,
}

impl OldImage {
    pub(super) fn new(seed: u64) -> OldImage {
        OldImage {
            rng: SmallRng::seed_from_u64(seed),
            victim: None,
            copy: None,
        }
    }
}

impl Fault for OldImage {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = Target::Any.pick_one(fleet, &mut self.rng)?;
        self.victim = Some(victim);
        let copy = fleet.testbed()?.dir().join("old-image");
        fleet.copy_volume(victim, &copy)?;
        self.copy = Some(copy);
        let starts = fleet.node(victim).accepted_starts()?;
        fleet.start_node(victim)?;
        // Until then the node takes no part in Raft, so the copy is not outdated.
        until("the cluster to record the start", START_TIMEOUT, || {
            Ok((fleet.node(victim).accepted_starts()? > starts).then_some(()))
        })
    }

    fn tick(&mut self, fleet: &mut Fleet, passed: f64) -> Result<()> {
        if passed < 0.5 {
            return Ok(());
        }
        if let (Some(victim), Some(copy)) = (self.victim, self.copy.take()) {
            fleet.restore_volume(victim, &copy)?;
            std::fs::remove_file(copy)?;
            // The node may exit immediately, and should log the reason.
            fleet.start_node(victim)?;
        }
        Ok(())
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        let Some(victim) = self.victim.take() else {
            return Ok(());
        };
        // If the copy was never restored, the node still runs on its current data.
        if self.copy.is_none() {
            expect_rejection(fleet, victim, "old-image")?;
        }
        fleet.replace(victim)
    }
}
