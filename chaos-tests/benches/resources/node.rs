//! The node that is measured, with TLS and default settings.

use std::{fs, net::Ipv4Addr};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::one_node,
    },
};

use super::{cgroup::Cgroup, wire::Route};

/// Of the measured node; there is one at a time.
const DIRECTORY: &str = "measured";

/// Its files are deleted when it is dropped.
pub(super) struct Node {
    pub(super) fleet: Fleet,
    pub(super) cgroup: Option<Cgroup>,
    route: Route,
}

impl Node {
    pub(super) fn start(trial: &Trial) -> Result<Self> {
        Self::new(Fleet::on_loopback(trial, options())?, None)
    }

    /// In a control group with this memory limit, or else with the limit as a setting.
    pub(super) fn within(trial: &Trial, limit: usize) -> Result<Self> {
        let node = if let Ok(cgroup) = Cgroup::create(limit) {
            let fleet = cgroup.starting(|| Fleet::on_loopback(trial, options()))??;
            Self::new(fleet, Some(cgroup))?
        } else {
            let mut options = options();
            options.settings.push(format!("node.memory_limit={limit}"));
            Self::new(Fleet::on_loopback(trial, options)?, None)?
        };
        let known = node.fleet.metric(0, "weir_memory_limit_bytes", "")?;
        ensure!(
            known == limit as f64,
            "the node has a limit of {known} bytes"
        );
        Ok(node)
    }

    fn new(fleet: Fleet, cgroup: Option<Cgroup>) -> Result<Self> {
        let socket = fleet
            .node(0)
            .client
            .trim_start_matches("https://")
            .parse()?;
        let route = Route::new(socket, &fleet.certificate("ca.pem"))?;
        Ok(Self {
            fleet,
            cgroup,
            route,
        })
    }

    /// Each number is another caller, with an address of its own.
    pub(super) fn caller(&self, number: usize) -> Route {
        let first = Ipv4Addr::new(127, 0, 1, 1).to_bits();
        self.route.from(Ipv4Addr::from_bits(first + number as u32))
    }

    /// Resident bytes of heap and stacks.
    pub(super) fn memory(&self) -> Result<f64> {
        Ok(self.fleet.usage(0)?.anonymous_bytes as f64)
    }
}

fn options() -> Options {
    Options {
        folder: DIRECTORY,
        ..one_node(true)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.fleet.kill(0);
        // A failure shows when the next node is created.
        let _ = fs::remove_dir_all(self.fleet.trial().dir().join(DIRECTORY));
    }
}
