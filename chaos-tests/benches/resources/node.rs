//! The node that is measured, with TLS and default settings.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{fleet::Options, support::one_node},
};

use super::cgroup::Cgroup;
use crate::common::{KIB, client::Address, launcher::Cluster};

/// Directory of the measured node. Only one runs at a time.
const DIRECTORY: &str = "measured";

/// Maximum number of bytes of a response that arrive before a client reads them.
const WINDOW: u32 = 256 * KIB as u32;

/// A running node, whose files are deleted when it is dropped.
pub(super) struct Node {
    pub(super) cluster: Cluster,
    pub(super) cgroup: Option<Cgroup>,
    address: Address,
}

impl Node {
    pub(super) fn start(trial: &Trial) -> Result<Self> {
        Self::new(Cluster::start(trial, options())?, None)
    }

    /// Starts a node in a cgroup with this memory limit. If no cgroup can be created, it passes the
    /// limit as a setting.
    pub(super) fn with_memory_limit(trial: &Trial, limit: usize) -> Result<Self> {
        let node = if let Ok(cgroup) = Cgroup::create(limit) {
            let cluster = cgroup.run_inside(|| Cluster::start(trial, options()))??;
            Self::new(cluster, Some(cgroup))?
        } else {
            let mut options = options();
            options.settings.push(format!("node.memory_limit={limit}"));
            Self::new(Cluster::start(trial, options)?, None)?
        };
        let known = node
            .cluster
            .fleet
            .metric(0, "weir_memory_limit_bytes", "")?;
        ensure!(
            known == limit as f64,
            "the node has a limit of {known} bytes"
        );
        Ok(node)
    }

    fn new(cluster: Cluster, cgroup: Option<Cgroup>) -> Result<Self> {
        let mut address = cluster.address()?;
        address.window = Some(WINDOW);
        Ok(Self {
            cluster,
            cgroup,
            address,
        })
    }

    /// Returns the node's address for the caller with this number. Each caller has its own source
    /// IP.
    pub(super) fn caller(&self, number: usize) -> Address {
        let first = Ipv4Addr::new(127, 0, 1, 1).to_bits();
        let mut address = self.address.clone();
        address.source = Some(Ipv4Addr::from_bits(first + number as u32).into());
        address
    }

    /// Returns the resident bytes of the heap and stacks.
    pub(super) fn memory(&self) -> Result<f64> {
        Ok(self.cluster.fleet.usage(0)?.anonymous_bytes as f64)
    }
}

fn options() -> Options {
    Options {
        directory: DIRECTORY,
        ..one_node(true)
    }
}
