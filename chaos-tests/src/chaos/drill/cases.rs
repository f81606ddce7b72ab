//! The faults that are drilled, and the clusters that they run on.

use std::{fmt, time::Duration};

use clap::ValueEnum;

/// Cluster sizes in the matrix.
pub(crate) const SIZES: [usize; 3] = [2, 3, 5];

/// Sizes of the volumes of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Volumes {
    /// All volumes have the same size.
    Equal,
    /// The last node has a small volume, which is full if the cluster has three or more nodes.
    Unequal,
}

/// A fault and the expected behaviour of the cluster under it.
#[derive(Debug)]
pub struct Drill {
    /// See [`Kind::name`](crate::faults::nemesis::Kind::name).
    pub fault: &'static str,
    /// `true` if the victims do not count towards a quorum while the fault lasts, and pushes
    /// through them may fail.
    pub(super) disables_victims: bool,
    /// `true` if the victim accepts pushes until another node becomes leader. A build that it
    /// admits before then may fail at a later push, which the guarantees allow.
    pub(super) serves_until_replaced: bool,
    /// Longest time without an acknowledged push, on an idle machine.
    pub(super) resumes_within: Duration,
    /// Time after which the status has to show the fault.
    pub(super) reported_within: Duration,
    /// The cluster that this drill uses in the short selection, if it is part of that selection.
    short: Option<(usize, Volumes)>,
}

const fn drill(fault: &'static str, disables_victims: bool) -> Drill {
    Drill {
        fault,
        disables_victims,
        serves_until_replaced: false,
        resumes_within: Duration::from_secs(20),
        reported_within: Duration::from_secs(3),
        short: None,
    }
}

/// Returns a drill whose fault takes its victims out of service.
const fn disabling(fault: &'static str) -> Drill {
    drill(fault, true)
}

/// Returns a drill in which every running node must continue to serve.
const fn tolerated(fault: &'static str) -> Drill {
    drill(fault, false)
}

impl Drill {
    const fn short(mut self, nodes: usize, volumes: Volumes) -> Drill {
        self.short = Some((nodes, volumes));
        self
    }

    const fn serves_until_replaced(mut self) -> Drill {
        self.serves_until_replaced = true;
        self
    }

    const fn resumes_within(mut self, seconds: u64) -> Drill {
        self.resumes_within = Duration::from_secs(seconds);
        self
    }

    const fn reported_within(mut self, seconds: u64) -> Drill {
        self.reported_within = Duration::from_secs(seconds);
        self
    }

    /// Returns this drill's case in the short selection, if it has one.
    #[must_use]
    pub fn short_case(&'static self, seed: u64) -> Option<Case> {
        let (nodes, volumes) = self.short?;
        Some(self.case(nodes, volumes, seed))
    }

    /// Returns the case that runs this drill on the given cluster.
    #[must_use]
    pub fn case(&'static self, nodes: usize, volumes: Volumes, seed: u64) -> Case {
        Case {
            drill: self,
            nodes,
            volumes,
            seed,
        }
    }
}

use Volumes::{Equal, Unequal};

/// All drills.
#[rustfmt::skip]
pub static DRILLS: &[Drill] = &[
    disabling("unreachable-leader").serves_until_replaced().resumes_within(10).reported_within(8).short(3, Equal),
    disabling("unreachable").reported_within(8),
    disabling("deaf-leader").resumes_within(10).reported_within(8),
    disabling("mute").reported_within(8),
    tolerated("slow-dns").short(3, Equal),
    tolerated("blocked-stderr").short(2, Unequal),
    disabling("frozen-disk").reported_within(14).short(3, Equal),
    disabling("frozen-disk-leader").reported_within(14),
    disabling("no-descriptors").short(3, Equal),
    tolerated("restored-newest-last").short(3, Equal),
    tolerated("restored"),
    tolerated("cloned-volume").short(5, Equal),
    tolerated("cloned-leader").short(2, Equal),
    disabling("raft-deleted-behind").short(3, Equal),
    tolerated("raft-deleted"),
    disabling("majority-down").short(3, Unequal),
];

/// One drill on one cluster.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub drill: &'static Drill,
    pub nodes: usize,
    pub volumes: Volumes,
    /// Seed of the victims and of the other choices of the fault.
    pub seed: u64,
}

impl Case {
    /// Returns `true` if the last node is full. It never is with two nodes, where all uploads would
    /// fail.
    pub(super) fn has_full_node(&self) -> bool {
        self.volumes == Unequal && self.nodes > 2
    }
}

/// Formats the command that repeats this case.
impl fmt::Display for Case {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = self.drill.fault;
        let nodes = self.nodes;
        let seed = self.seed;
        let volumes = format!("{:?}", self.volumes).to_lowercase();
        write!(
            out,
            "chaos drill --only {fault} --nodes {nodes} --volumes {volumes} --seed {seed}"
        )
    }
}
