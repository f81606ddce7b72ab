//! Configuration of a fleet.

use std::path::PathBuf;

use crate::{faults::rig::VolumeSpec, harness::stepped_time::SteppedTime};

/// Configuration of a fleet.
#[derive(Clone, Debug)]
pub struct Options {
    /// Initial number of nodes. Use 0 if the test creates them one by one.
    pub nodes: usize,
    /// The zones that nodes are assigned to, round-robin.
    pub zones: Vec<String>,
    /// Configuration of every node, as `section.key=value`.
    pub settings: Vec<String>,
    /// Settings of the cluster, as `name=value`.
    pub cluster: Vec<String>,
    /// Initial number of refs, which come from a prepared snapshot.
    pub refs: usize,
    /// Number of pushes to the first node before the others join.
    pub earlier_pushes: usize,
    /// Size and disk of each node's volume.
    pub volume: VolumeSpec,
    /// `true` if the last initial node has a quarter of the volume size, and 1/24 of the blob
    /// capacity of the other nodes.
    pub small_last: bool,
    /// `true` if nodes reach each other by host names, which the testbed's name server resolves.
    pub host_names: bool,
    /// `true` if standard error of each node is a pipe, which can be blocked.
    pub piped_logs: bool,
    /// `true` if the stores are so small that a full node counts as healthy.
    pub may_fill: bool,
    /// `true` if clients connect with TLS, using certificates from [`super::Fleet::certs`].
    pub tls: bool,
    /// `true` for the secure cluster of the deployment guide. It needs a testbed, and no nodes at
    /// the start: see [`RoutedCluster`](crate::harness::routes::RoutedCluster).
    pub secure: bool,
    /// `true` if the access rules let anyone do everything on loopback too, as they do in a testbed.
    pub open: bool,
    /// If `true`, `weir init` gets no access rules, as the first releases require.
    pub default_rules: bool,
    /// `true` if wall clocks can be stepped, which needs libfaketime.
    pub clocks: bool,
    /// The clock of all nodes and commands, if time passes in steps. It cannot be combined with
    /// `clocks`.
    pub time: Option<SteppedTime>,
    /// Seed for network faults.
    pub seed: u64,
    /// The fleet's subdirectory in the trial's directory. Each fleet of a trial needs its own.
    pub directory: &'static str,
    /// A `weir` executable to use instead of the one built from these sources.
    pub program: Option<PathBuf>,
}

impl Default for Options {
    /// Returns five nodes in three zones, with short timeouts and small volumes.
    fn default() -> Options {
        let settings = [
            "raft.heartbeat_ms=50",
            "raft.election_min_ms=250",
            "raft.election_max_ms=500",
            "store.segment_bytes=4194304",
        ];
        Options {
            nodes: 5,
            zones: ["a", "b", "c"].map(String::from).to_vec(),
            settings: settings.map(String::from).to_vec(),
            cluster: Vec::new(),
            refs: 0,
            earlier_pushes: 0,
            volume: VolumeSpec::default(),
            small_last: false,
            host_names: false,
            piped_logs: false,
            may_fill: false,
            tls: false,
            secure: false,
            open: false,
            default_rules: false,
            clocks: false,
            time: None,
            seed: 1,
            directory: "",
            program: None,
        }
    }
}

impl Options {
    /// Returns three nodes in three zones, with the default timeouts and capacity of `weir`.
    #[must_use]
    pub fn plain() -> Options {
        Options {
            nodes: 3,
            settings: vec![format!("store.capacity={}", 100_u64 << 30)],
            ..Options::default()
        }
    }
}
