//! Scenarios, each of which defines a fleet, a workload, faults and limits.
//!
//! ```text
//!  Scenario ── name, groups
//!    ├── Shape   numbers of nodes and zones, and the size of volumes
//!    ├── Work    the rate of each workload, and the consistency of ref reads
//!    ├── Plan    the faults, their duration and their order; a seed turns it
//!    │            into a nemesis::Script
//!    └── Limits  how long clients may be without a response, and how long
//!                 the cluster may take to settle
//! ```
//!
//! Scenarios are compiled into this program, so a name and a seed fully describe a run. All
//! scenarios use the same checkers, and only the values of their limits differ.

mod list;
mod plan;

use std::time::Duration;

use anyhow::{Context, Result};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde::{Deserialize, Serialize};

pub use self::{
    list::{SCENARIOS, SMOKE},
    plan::{Plan, Turn},
};
use crate::{
    faults::{
        nemesis::{self, Needs, Script},
        rig::{Backing, VolumeSpec},
    },
    harness::fleet,
};

/// The consistency of ref reads, which determines their checker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reads {
    /// Like `Linearizable`, but a read that cannot be confirmed is a miss that says so.
    #[default]
    Confirmed,
    /// A hit may be stale, but a miss is confirmed.
    Available,
    /// Reads behave as if a single machine served them.
    Linearizable,
}

impl Reads {
    /// Returns the value of the cluster setting `refs.reads`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Reads::Confirmed => "confirmed",
            Reads::Available => "available",
            Reads::Linearizable => "linearizable",
        }
    }
}

/// Size and settings of a fleet.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub nodes: usize,
    pub zones: usize,
    /// Size of each node's volume in bytes, of which three quarters are for blobs.
    pub volume_bytes: u64,
    /// Additional configuration of every node, as `section.key=value`.
    pub settings: &'static [&'static str],
    /// Settings of the cluster, as `name=value`.
    pub cluster: &'static [&'static str],
    /// `true` if the seed chooses `replicas` and `write_quorum`. That suits faults that destroy no
    /// copy, and limits that allow outages.
    pub has_random_replication: bool,
    /// Lease of blobs in seconds, if it is shorter than the default.
    pub lease: Option<u64>,
    /// Number of refs that the cluster starts with.
    pub refs: usize,
}

/// The client workloads. Rates are in rounds per second, and 0 disables a workload.
#[derive(Clone, Copy, Debug)]
pub struct Work {
    pub refs: f64,
    /// Fraction of the ref operations that are fetches. The rest are pushes.
    pub fetches: f64,
    /// Number of distinct ref names. Fewer names cause more contention between clients, and more
    /// names cause more fetches of new refs.
    pub names: u32,
    pub blobs: f64,
    pub blob_bytes: u64,
    pub artifacts: f64,
    pub presence: f64,
    /// Rate at which action results and key-value entries are overwritten and read.
    pub results: f64,
    /// `true` if BuildStream continuously builds, pushes and pulls through a load balancer.
    pub builds: bool,
    pub reads: Reads,
}

impl Work {
    /// Returns this work with the rate of ref fetches multiplied by `times`, for optimised builds.
    #[must_use]
    pub(crate) fn fetches_times(self, times: u32) -> Work {
        let fetches = self.fetches * f64::from(times);
        let all = fetches + (1.0 - self.fetches);
        Work {
            refs: self.refs * all,
            fetches: fetches / all,
            ..self
        }
    }
}

/// The limits of one scenario, in addition to those that always apply.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum time in which no node responds to a blob read; `None` if no majority may remain.
    pub reads: Option<Duration>,
    /// Maximum time in which no node responds to a ref push.
    pub pushes: Option<Duration>,
    /// Minimum throughput during the faults, as a fraction of the throughput without them; `None`
    /// if there is no minimum.
    pub pace: Option<f64>,
    /// Maximum time from the end of the faults until every node reports full replication.
    pub settled: Duration,
    /// Maximum number of elections in one step of the fault script.
    pub elections: Option<u64>,
    /// Maximum latency of a ref push that got a response.
    pub slowest_push: Option<Duration>,
    /// After a power cut of all nodes, a push must be acknowledged within this time of the restart
    /// of a majority. Unlike `pushes`, this limit also covers the uploads that precede a push.
    pub restart: Option<Duration>,
}

impl Limits {
    /// Returns these limits, relaxed by `factor`.
    #[must_use]
    pub fn times(self, factor: f64) -> Limits {
        Limits {
            reads: self.reads.map(|limit| limit.mul_f64(factor)),
            pushes: self.pushes.map(|limit| limit.mul_f64(factor)),
            pace: self.pace.map(|share| share / factor),
            settled: self.settled.mul_f64(factor),
            elections: self
                .elections
                .map(|max| (max as f64 * factor).ceil() as u64),
            slowest_push: self.slowest_push.map(|limit| limit.mul_f64(factor)),
            restart: self.restart.map(|limit| limit.mul_f64(factor)),
        }
    }

    /// Returns these limits with a maximum number of elections per step.
    #[must_use]
    pub const fn elections(self, max: u64) -> Limits {
        Limits {
            elections: Some(max),
            ..self
        }
    }

    /// Returns these limits with a maximum push latency.
    #[must_use]
    pub(crate) const fn slowest_push(self, longest: Duration) -> Limits {
        Limits {
            slowest_push: Some(longest),
            ..self
        }
    }
}

/// One scenario.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub name: &'static str,
    /// One-line description.
    pub about: &'static str,
    /// Numbers of the scenario's groups. Scenarios in one group inject related faults.
    pub rows: &'static [u8],
    pub shape: Shape,
    pub work: Work,
    pub plan: Plan,
    pub limits: Limits,
    /// Log messages that must appear, as evidence that the scenario had its intended effect.
    pub(crate) shown_by: &'static [&'static str],
}

/// Returns the scenario with this name.
pub fn find(name: &str) -> Result<&'static Scenario> {
    let found = SCENARIOS.iter().find(|scenario| scenario.name == name);
    found.with_context(|| format!("unknown scenario {name:?}; `chaos list` shows all scenarios"))
}

impl Scenario {
    /// Returns this scenario with the log messages that must appear during a run.
    #[must_use]
    pub(crate) const fn shown_by(self, texts: &'static [&'static str]) -> Scenario {
        Scenario {
            shown_by: texts,
            ..self
        }
    }

    /// Returns the lease of blobs and refs, if a run may outlast it.
    #[must_use]
    pub fn lease(&self) -> Option<Duration> {
        self.shape.lease.map(Duration::from_secs)
    }

    /// Returns the highest requirement among the scenario's faults.
    pub fn needs(&self) -> Result<Needs> {
        let mut max = Needs::Processes;
        for name in self.plan.faults() {
            max = max.max(nemesis::find(name)?.needs);
        }
        Ok(max)
    }

    fn has_fault_with(&self, needs: Needs) -> Result<bool> {
        let names = self.plan.faults();
        let kinds = names.into_iter().map(nemesis::find);
        let kinds = kinds.collect::<Result<Vec<_>>>()?;
        Ok(kinds.iter().any(|kind| kind.needs == needs))
    }

    /// Returns `true` if the scenario injects no faults.
    #[must_use]
    pub(crate) fn is_calm(&self) -> bool {
        self.plan.faults().is_empty()
    }

    /// Returns the fault script for a seed, limited to the faults for which `has` returns `true`. A
    /// step without any available fault kills or pauses a process instead.
    pub fn script(&self, seed: u64, has: impl Fn(&str) -> bool) -> Result<Script> {
        self.plan.script(seed, has)
    }

    /// Returns the options of the fleet that the scenario needs.
    pub fn fleet(&self, seed: u64) -> Result<fleet::Options> {
        let Shape {
            nodes,
            zones,
            volume_bytes,
            ..
        } = self.shape;
        let mut options = fleet::Options {
            nodes,
            zones: (0..zones).map(|zone| format!("z{zone}")).collect(),
            refs: self.shape.refs,
            may_fill: self.shape.lease.is_some(),
            host_names: self.has_fault_with(Needs::HostNames)?,
            piped_logs: self.has_fault_with(Needs::PipedLogs)?,
            clocks: self.has_fault_with(Needs::Clocks)?,
            seed,
            ..fleet::Options::default()
        };
        options.volume = VolumeSpec {
            bytes: volume_bytes,
            ..VolumeSpec::default()
        };
        // A fault disk is slower than a file, so only scenarios that need one use it.
        if self.has_fault_with(Needs::Disks)? {
            options.volume.backing = Backing::FaultDisk;
        }
        let settings = self.shape.settings.iter().copied().map(String::from);
        options.settings.extend(settings);
        let reads = format!("refs.reads={}", self.work.reads.name());
        options.cluster.push(reads);
        let lease = self.shape.lease;
        options
            .cluster
            .extend(lease.map(|seconds| format!("lease={seconds}s")));
        let cluster = self.shape.cluster.iter().copied().map(String::from);
        options.cluster.extend(cluster);
        if self.shape.has_random_replication {
            options.cluster.extend(random_replication(seed));
        }
        Ok(options)
    }

    /// Returns substrings of the logged errors that the scenario's faults are expected to cause.
    #[must_use]
    pub(crate) fn expected_errors(&self) -> Vec<&'static str> {
        self.plan
            .faults()
            .into_iter()
            .flat_map(errors_caused_by)
            .collect()
    }
}

/// Returns the replication settings of a seed. Odd seeds keep the defaults, which most clusters use.
fn random_replication(seed: u64) -> Vec<String> {
    if !seed.is_multiple_of(2) {
        return Vec::new();
    }
    let mut rng = SmallRng::seed_from_u64(seed);
    let replicas = rng.random_range(1..=5);
    let quorum = rng.random_range(1..=replicas);
    vec![
        format!("replicas={replicas}"),
        format!("write_quorum={quorum}"),
    ]
}

/// Returns substrings of the ERROR log messages that a fault is expected to cause.
fn errors_caused_by(fault: &'static str) -> Vec<&'static str> {
    // The underlying libraries also log errors when a disk fails.
    const FILES: &[&str] = &[
        "volume fenced",
        "a file of this node failed",
        "journal is unusable",
        "the manifest of a ref cannot be read",
        "damaged copy set aside",
        "sled::",
        "openraft::",
    ];
    const DAMAGE: &[&str] = &[
        "damaged copy set aside",
        "damaged bytes passed over",
        "damaged blobs found",
        "the checkpoint is damaged",
        "cannot read the header of a segment",
    ];
    const IDENTITY: &[&str] = &["this node may not participate in the cluster"];
    let texts: &[&[&str]] = match fault {
        "torn-cut" | "torn-cut-all" | "write-errors" | "sync-errors" | "disk-full"
        | "inodes-full" | "read-only" | "vanish" | "power-cut" | "power-cut-leader"
        | "power-cut-all" | "zone-loss" | "starve-files" => &[FILES],
        "rot" | "read-errors" => &[FILES, DAMAGE],
        "damage-journal" | "damage-tail" | "damage-snapshot" | "damage-state" => {
            &[FILES, DAMAGE, IDENTITY]
        }
        "removed-returns" | "removed-unaware" | "old-image" | "replace" | "churn" => &[IDENTITY],
        _ => &[],
    };
    texts
        .iter()
        .flat_map(|texts| texts.iter().copied())
        .collect()
}
