//! Sets up the cluster of a drill, and determines what it must provide during the fault.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{Case, Volumes};
use crate::{
    Trial,
    faults::nemesis::{self, Needs},
    harness::{
        fleet::{Fleet, Options, row},
        random,
        wait::eventually,
    },
    workloads::client::BlockingClient,
};

/// The defaults of the cluster settings `replicas` and `write_quorum`.
const REPLICAS: usize = 3;
const WRITE_QUORUM: usize = 2;

/// A segment size that fits the smallest volume, and is small enough for a drill to fill a segment.
const SEGMENT_BYTES: usize = 1 << 20;

/// Size of the blobs that fill the small volume.
const BALLAST_BYTES: usize = 2 << 20;

/// Timeout for filling the small volume.
const FILL_TIMEOUT: Duration = Duration::from_secs(120);

/// The cluster of a case.
pub(super) struct Cluster {
    pub(super) fleet: Fleet,
    /// Names of the voters before the fault.
    voters: Vec<String>,
    /// Name of the node whose store is full.
    full: Option<String>,
    nodes: usize,
}

impl Cluster {
    /// Starts a cluster with the default timeouts, and fills its small volume.
    pub(super) fn start(trial: &Trial, case: Case) -> Result<Cluster> {
        let needs = nemesis::find(case.drill.fault)?.needs;
        let options = Options {
            nodes: case.nodes,
            settings: vec![format!("store.segment_bytes={SEGMENT_BYTES}")],
            small_last: case.volumes == Volumes::Unequal,
            may_fill: case.volumes == Volumes::Unequal,
            host_names: needs == Needs::HostNames,
            piped_logs: needs == Needs::PipedLogs,
            seed: case.seed,
            ..Options::default()
        };
        let mut fleet = Fleet::in_testbed(trial, options)?;
        fleet.wait_settled()?;
        let name = |number: usize| fleet.node(number).name.clone();
        let full = case.has_full_node().then(|| name(case.nodes - 1));
        if let Some(full) = &full {
            fill(&fleet, full)?;
        }
        Ok(Cluster {
            voters: fleet.voters()?.into_iter().map(name).collect(),
            fleet,
            full,
            nodes: case.nodes,
        })
    }

    /// Returns the members whose processes are running, other than those in `except`.
    pub(super) fn running(&mut self, except: &[usize]) -> Result<Vec<usize>> {
        let mut running = Vec::new();
        for number in self.fleet.members() {
            if !except.contains(&number) && !self.fleet.has_ended(number)? {
                running.push(number);
            }
        }
        Ok(running)
    }

    /// Returns `true` if these nodes form both a majority of the voters and a write quorum.
    pub(super) fn can_take_pushes(&self, nodes: &[usize]) -> bool {
        let votes = |number: &&usize| self.voters.contains(&self.fleet.node(**number).name);
        let is_majority = 2 * nodes.iter().filter(votes).count() > self.voters.len();
        is_majority && self.count_with_free_space(nodes) >= WRITE_QUORUM
    }

    /// Returns `true` if the voters can elect a leader while one of them is down.
    pub(super) fn can_replace_leader(&self) -> bool {
        self.voters.len() > 2
    }

    /// Returns `true` if these nodes have a copy of every blob, regardless of its owners.
    pub(super) fn have_all_blobs(&self, nodes: &[usize]) -> bool {
        self.count_with_free_space(nodes) + REPLICAS.min(self.nodes) > self.nodes
    }

    fn count_with_free_space(&self, nodes: &[usize]) -> usize {
        let has_free_space =
            |number: &&usize| Some(&self.fleet.node(**number).name) != self.full.as_ref();
        nodes.iter().filter(has_free_space).count()
    }
}

/// Uploads blobs until the named node rejects them.
fn fill(fleet: &Fleet, name: &str) -> Result<()> {
    fleet.trial().step(format!("filling {name}"));
    let _inside = fleet.enter()?;
    let client = BlockingClient::of(fleet.node(0))?;
    let mut seed = 0;
    let mut upload = |bytes| {
        seed += 1;
        client.upload(random::bytes(seed, bytes).into())
    };
    eventually(format!("{name} to be full"), FILL_TIMEOUT, || {
        upload(BALLAST_BYTES)?;
        let status = fleet.status(0)?;
        let volume = &row(&status, name)["volume"];
        ensure!(volume == "refusing", "its volume is {volume}");
        Ok(())
    })?;
    // Fill the remaining free space with progressively smaller blobs.
    for halvings in 1..=BALLAST_BYTES.ilog2() - 8 {
        upload(BALLAST_BYTES >> halvings)?;
    }
    Ok(())
}
