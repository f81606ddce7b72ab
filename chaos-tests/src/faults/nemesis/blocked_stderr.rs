//! Fault `blocked-stderr`: nobody reads the leader's log, as when a log shipper hangs.

use std::{thread, time::Duration};

use anyhow::Result;
use futures::future::join_all;
use rand::{SeedableRng, rngs::SmallRng};
use serde_json::json;
use weir_proto::cluster::RefFilter;

use super::{Fault, Target};
use crate::harness::fleet::Fleet;

/// Timeout for one round of calls. A node that blocks on its log never responds.
const ROUND_TIMEOUT: Duration = Duration::from_millis(500);

/// Number of rounds of calls. One is not enough, because a single thread may get all its calls.
const ROUNDS: usize = 3;

/// Fills the node's standard error pipe, and makes the node log. Healed by reading the pipe again.
pub(super) struct BlockedStderr {
    rng: SmallRng,
    victims: Vec<usize>,
}

impl BlockedStderr {
    pub(super) fn new(seed: u64) -> BlockedStderr {
        BlockedStderr {
            rng: SmallRng::seed_from_u64(seed),
            victims: Vec::new(),
        }
    }
}

impl Fault for BlockedStderr {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = Target::Leader.pick_one(fleet, &mut self.rng)?;
        let node = fleet.node(victim);
        let detail = json!({"node": node.name});
        fleet.events().enter("stderr blocked", detail);
        self.victims.push(victim);
        node.log_pipe()?.block()?;
        for _ in 0..ROUNDS {
            // The checks decide whether the node still responds.
            let _ = cause_log_lines(fleet, victim);
        }
        Ok(())
    }

    fn victims(&self) -> &[usize] {
        &self.victims
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        for victim in self.victims.drain(..) {
            fleet.node(victim).log_pipe()?.unblock();
        }
        Ok(())
    }
}

/// Makes a node log more lines than it has worker threads. A node logs each request to remove refs,
/// even if no ref matches.
fn cause_log_lines(fleet: &Fleet, number: usize) -> Result<()> {
    let lines = 2 * thread::available_parallelism()?.get();
    let nothing = RefFilter {
        uri: "urn:chaos:nothing".into(),
        ..RefFilter::default()
    };
    fleet.with_admin(number, ROUND_TIMEOUT, async |admin| {
        let call = async |_| admin.clone().remove_refs(nothing.clone()).await;
        join_all((0..lines).map(call)).await;
        Ok(())
    })
}
