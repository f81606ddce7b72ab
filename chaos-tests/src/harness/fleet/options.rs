//! Configuration of a fleet.

use std::path::PathBuf;

use crate::{faults::rig::VolumeSpec, harness::stepped_time::SteppedTime};

/// Configuration of a fleet.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of nodes at the start; none for a test that makes them one by one.
    pub nodes: usize,
    /// The zones that they are spread over, in turn.
    pub zones: Vec<String>,
    /// Configuration of every node, as `section.key=value`.
    pub settings: Vec<String>,
    /// Settings of the cluster, as `name=value`.
    pub cluster: Vec<String>,
    /// Refs that it begins with, from a prepared snapshot.
    pub refs: usize,
    /// Pushes that the first node takes before the others join.
    pub earlier_pushes: usize,
    /// Size and disk of each node's volume.
    pub volume: VolumeSpec,
    /// `true` if the last of the first nodes has a quarter of that volume, and a store of
    /// 1/24 of the capacity.
    pub small_last: bool,
    /// `true` if nodes know each other by host names, from the name server of the testbed.
    pub host_names: bool,
    /// `true` if standard error of each node is a pipe, which can be blocked.
    pub piped_logs: bool,
    /// `true` if a node may be full while all is well: its store is that small.
    pub may_fill: bool,
    /// `true` if clients connect by TLS, with certificates of [`super::Fleet::certs`].
    pub tls: bool,
    /// `true` for the secure cluster of the deployment guide. It needs a testbed, and no nodes at
    /// the start: see [`RoutedCluster`](crate::harness::routes::RoutedCluster).
    pub secure: bool,
    /// `true` if wall clocks can be stepped; needs libfaketime.
    pub clocks: bool,
    /// The clock of all nodes and commands, if time passes in steps. It excludes `clocks`.
    pub time: Option<SteppedTime>,
    /// Seed of the faults of the network.
    pub seed: u64,
    /// Folder of the fleet below that of the trial. Two fleets of one trial need two.
    pub folder: &'static str,
    /// Another `weir` than the one of these sources.
    pub program: Option<PathBuf>,
}

impl Default for Options {
    /// Five nodes in three zones, with short timeouts and small volumes.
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
            clocks: false,
            time: None,
            seed: 1,
            folder: "",
            program: None,
        }
    }
}

impl Options {
    /// Three nodes in three zones, with the timeouts and the capacity that `weir` has by
    /// default.
    #[must_use]
    pub fn plain() -> Options {
        Options {
            nodes: 3,
            settings: vec![format!("store.capacity={}", 100_u64 << 30)],
            ..Options::default()
        }
    }
}
