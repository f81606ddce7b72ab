//! Faults `cloned-…`: a copy of a running node's volume starts on another machine.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use rand::{SeedableRng, rngs::SmallRng};
use serde_json::json;

use super::{Fault, Target, rejection::OLDER_COPY};
use crate::harness::{fleet::Fleet, wait::until};

/// Timeout for the original to detect its clone and exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Part of the message with which the original exits.
const SUPERSEDED: &str = "was started elsewhere";

/// One of the two nodes must exit with a message: the original, or the clone if the original has
/// written to its log since the copy. Healed by moving the survivor's volume to the original's
/// machine.
pub(super) struct Cloned {
    rng: SmallRng,
    target: Target,
    /// The original, then the clone.
    victims: Vec<usize>,
}

impl Cloned {
    pub(super) fn new(seed: u64, target: Target) -> Cloned {
        Cloned {
            rng: SmallRng::seed_from_u64(seed),
            target,
            victims: Vec::new(),
        }
    }
}

impl Fault for Cloned {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let original = self.target.pick_one(fleet, &mut self.rng)?;
        let clone = fleet.clone_node(original)?;
        self.victims = vec![original, clone];
        fleet.start_node(clone)?;
        // If both keep running, clients use both, and `heal` reports the failure.
        let _ = until("one of two copies to exit", EXIT_TIMEOUT, || {
            Ok((fleet.has_ended(original)? || fleet.has_ended(clone)?).then_some(()))
        });
        Ok(())
    }

    fn victims(&self) -> &[usize] {
        &self.victims
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        let [original, clone] = std::mem::take(&mut self.victims)[..] else {
            return Ok(());
        };
        fleet.set_member(clone, false);
        let exit = fleet.exit(original)?;
        if let Some(clone_exit) = fleet.exit(clone)? {
            fleet.kill(clone);
            let detail = json!(clone_exit.to_string());
            fleet.events().enter("the clone has exited", detail);
            ensure!(
                clone_exit.is_failure_with(OLDER_COPY),
                "the clone: {clone_exit}"
            );
            ensure!(exit.is_none(), "the original and its clone have exited");
            return Ok(());
        }
        let file = fleet.testbed()?.dir().join("moved-volume");
        fleet.copy_volume(clone, &file)?;
        fleet.restore_volume(original, &file)?;
        fs::remove_file(file)?;
        fleet.start_node(original)?;
        let exit = exit.context("the original kept running alongside its clone")?;
        ensure!(exit.is_failure_with(SUPERSEDED), "the original: {exit}");
        Ok(())
    }
}
