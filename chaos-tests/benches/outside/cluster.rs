//! The clusters that are measured. Their files are deleted when they are dropped.

use std::time::{Duration, Instant};

use anyhow::Result;
use weir_chaos_tests::{
    Trial,
    harness::fleet::{Fleet, Options},
    workloads::buildstream::Remotes,
};
use weir_daemon::config::ApiConfig;

use super::MIB;
use crate::common::{imported_tree::ImportedTree, launcher::Cluster, table::Figures};

/// Timeout of a copy or a round of archiving.
pub(super) const TIMEOUT: Duration = Duration::from_secs(900);

/// Directory of the measured cluster. Only one runs at a time.
const DIRECTORY: &str = "measured";

/// The configuration of one round.
#[derive(Clone, Copy)]
pub(super) struct Setup<'a> {
    pub(super) trial: &'a Trial,
    pub(super) nodes: usize,
    /// The value of `api.memory_bytes` in MiB, or `None` for the default.
    pub(super) memory_mib: Option<u64>,
}

/// A cluster whose memory is measured.
pub(super) struct Measured {
    pub(super) cluster: Cluster,
    /// Resident bytes of each node after its start.
    idle_bytes: Vec<u64>,
}

impl Setup<'_> {
    pub(super) fn start(self) -> Result<Measured> {
        Measured::new(Cluster::start(self.trial, self.options())?)
    }

    /// Starts a cluster with these arguments of `weir init`.
    pub(super) fn restore(self, arguments: &[&str]) -> Result<Measured> {
        Measured::new(Cluster::restore(self.trial, self.options(), arguments)?)
    }

    /// Adds a row with the value of `api.memory_bytes`.
    pub(super) fn report_budget(self, figures: &mut Figures) {
        let default = ApiConfig::default().memory_bytes >> 20;
        let row = "Budget for peak memory, `api.memory_bytes`, MiB";
        figures.add(row, self.memory_mib.unwrap_or(default) as f64);
    }

    fn options(self) -> Options {
        let mut options = Options {
            nodes: self.nodes,
            directory: DIRECTORY,
            ..Options::plain()
        };
        let memory = |mib: u64| format!("api.memory_bytes={}", mib << 20);
        options.settings.extend(self.memory_mib.map(memory));
        options
    }
}

impl Measured {
    fn new(cluster: Cluster) -> Result<Self> {
        let idle_bytes = resident_bytes(&cluster.fleet)?;
        Ok(Self {
            cluster,
            idle_bytes,
        })
    }

    /// Restarts all nodes, so that earlier work does not count as their peak memory.
    pub(super) fn restart(&mut self) -> Result<()> {
        let fleet = &mut self.cluster.fleet;
        let nodes = fleet.members();
        fleet.stop_all(&nodes)?;
        fleet.start_all(&nodes)?;
        fleet.wait_settled()?;
        self.idle_bytes = resident_bytes(fleet)?;
        Ok(())
    }

    /// Adds a row with each node's peak memory above its idle memory.
    pub(super) fn report_memory(&self, work: &str, figures: &mut Figures) -> Result<()> {
        for (number, idle) in self.idle_bytes.iter().enumerate() {
            let peak = self.cluster.fleet.usage(number)?.rss_peak_bytes;
            let node = &self.cluster.fleet.node(number).name;
            let row = format!("{work}: peak memory of {node} above idle, MiB");
            figures.add(row, peak.saturating_sub(*idle) as f64 / MIB);
        }
        Ok(())
    }
}

/// Pushes an artifact, and waits until every copy is in place and compressed.
pub(super) fn push_and_settle(tree: &ImportedTree, cluster: &mut Cluster) -> Result<()> {
    tree.push(&Remotes::artifacts(cluster.url()))?;
    cluster.settle()
}

/// Returns the seconds that BuildStream takes to start and pull an artifact into an empty cache.
pub(super) fn pull_seconds(tree: &ImportedTree, url: &str) -> Result<f64> {
    let start = Instant::now();
    tree.pull(&Remotes::artifacts(url), || start.elapsed().as_secs_f64())
}

fn resident_bytes(fleet: &Fleet) -> Result<Vec<u64>> {
    let resident = |node| Ok(fleet.usage(node)?.rss_bytes);
    fleet.members().into_iter().map(resident).collect()
}
