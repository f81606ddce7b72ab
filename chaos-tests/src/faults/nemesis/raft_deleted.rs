//! Faults `raft-deleted…`: an operator deletes `raft/` of a node, which forgets its log and votes.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use rand::{SeedableRng, rngs::SmallRng};
use serde_json::json;

use super::{Fault, target::shuffled};
use crate::{
    harness::{fleet::Fleet, wait::eventually},
    workloads::client::BlockingClient,
};

/// Timeout for a ref to be found again after all nodes have started.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of the other nodes when the victim starts again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Others {
    /// All other nodes are running.
    Running,
    /// Only a minority is running, and it has missed the last push. With the victim's vote it could
    /// elect a leader, and the push would be lost.
    Behind,
}

/// The victim is never the only voter, which cannot recover. Healed by starting the stopped nodes.
/// The victim must catch up by itself.
pub(super) struct RaftDeleted {
    rng: SmallRng,
    others: Others,
    victims: Vec<usize>,
    /// The URI of the last ref that was pushed through the victim.
    pushed: Option<String>,
}

impl RaftDeleted {
    pub(super) fn new(seed: u64, others: Others) -> RaftDeleted {
        RaftDeleted {
            rng: SmallRng::seed_from_u64(seed),
            others,
            victims: Vec::new(),
            pushed: None,
        }
    }
}

impl Fault for RaftDeleted {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let voters = fleet.voters()?;
        let mut nodes = shuffled(fleet.members(), &mut self.rng);
        let may_lose_log = |number: &usize| voters.contains(number) == (voters.len() > 1);
        let position = nodes.iter().position(may_lose_log);
        let victim = nodes.remove(position.context("the cluster has one node")?);
        self.victims.push(victim);
        let mut behind = Vec::new();
        let mut ahead = Vec::new();
        if self.others == Others::Behind {
            nodes.sort_by_key(|number| !voters.contains(number));
            ahead = nodes.split_off((voters.len() - 1) / 2);
            behind = nodes;
        }
        fleet.stop_all(&behind)?;
        self.pushed = Some(fleet.change_state(victim)?);
        ahead.push(victim);
        fleet.stop_all(&ahead)?;
        let node = fleet.node(victim);
        let detail = json!({"node": node.name});
        fleet.events().enter("raft/ deleted", detail);
        fs::remove_dir_all(node.data_outside().join("raft"))?;
        behind.push(victim);
        behind.into_iter().try_for_each(|one| fleet.start_node(one))
    }

    fn victims(&self) -> &[usize] {
        &self.victims
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        for victim in self.victims.drain(..) {
            let exit = fleet.exit(victim)?.map(|exit| exit.to_string());
            ensure!(exit.is_none(), "{}", exit.unwrap_or_default());
        }
        for number in fleet.members() {
            fleet.revive(number)?;
        }
        let Some(uri) = self.pushed.take() else {
            return Ok(());
        };
        let _inside = fleet.enter()?;
        fleet.members().into_iter().try_for_each(|number| {
            let node = fleet.node(number);
            let what = format!("{} to find the acknowledged {uri}", node.name);
            eventually(what, FETCH_TIMEOUT, || {
                BlockingClient::of(node)?.fetch(&uri)?;
                Ok(())
            })
        })
    }
}
