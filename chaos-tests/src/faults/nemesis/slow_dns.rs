//! Fault `slow-dns`: every name lookup takes seconds.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde_json::json;

use super::{Fault, Target};
use crate::harness::fleet::Fleet;

/// Range of lookup delays. They exceed a node's connect timeout, but not the five seconds after
/// which the C library retries.
const DELAY_MS: std::ops::Range<usize> = 1_200..3_000;

/// Slows the name server, and restarts a node so that it has no connections or cached addresses.
pub(super) struct SlowDns {
    rng: SmallRng,
    victims: Vec<usize>,
    delayed_before: u64,
}

impl SlowDns {
    pub(super) fn new(seed: u64) -> SlowDns {
        SlowDns {
            rng: SmallRng::seed_from_u64(seed),
            victims: Vec::new(),
            delayed_before: 0,
        }
    }
}

impl Fault for SlowDns {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = Target::Any.pick_one(fleet, &mut self.rng)?;
        let delay_ms = self.rng.random_range(DELAY_MS);
        fleet.events().enter("slow DNS", json!({"ms": delay_ms}));
        let server = fleet.testbed()?.name_server()?;
        server.set_delay(Duration::from_millis(delay_ms as u64));
        self.delayed_before = server.delayed();
        self.victims.push(victim);
        fleet.stop(victim)?;
        fleet.start_all(&[victim])
    }

    fn victims(&self) -> &[usize] {
        &self.victims
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        let server = fleet.testbed()?.name_server()?;
        server.set_delay(Duration::ZERO);
        let delayed = server.delayed() - self.delayed_before;
        ensure!(delayed > 0, "no node has looked up a name");
        self.victims.drain(..).try_for_each(|one| fleet.revive(one))
    }
}
