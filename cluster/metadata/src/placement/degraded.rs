//! Guarantees that are degraded, as far as the agreed state alone shows.
//!
//! Callers that query the members add what only the members know: which of them are down, whose
//! volume is out of service, and which blobs repair is still missing.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use weir_core::{Epoch, NodeId};

use super::{Placement, REPLICA_LIMIT, view::View};
use crate::MemberStatus;

/// A guarantee that currently holds only in part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Degraded {
    /// Stable identifier of the reason. It does not depend on the numbers in the description.
    pub key: String,
    /// Names of the affected guarantees, such as `P1, P2`.
    pub promises: &'static str,
    /// A human-readable description of why the guarantee is degraded.
    pub what: String,
    /// Description of the event that will end the degradation.
    pub until: String,
}

impl Degraded {
    pub fn new(
        key: impl Into<String>,
        promises: &'static str,
        what: impl Into<String>,
        until: impl Into<String>,
    ) -> Self {
        Self {
            key: key.into(),
            promises,
            what: what.into(),
            until: until.into(),
        }
    }
}

impl fmt::Display for Degraded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.what, self.promises)
    }
}

/// The `Degraded::key` of the entry that reports blobs moving to the owners of a new epoch.
pub const MOVING: &str = "moving";

impl View {
    /// Lists the guarantees that are weaker than configured, with the reasons.
    #[must_use]
    pub fn degraded_promises(&self) -> Vec<Degraded> {
        let Some(current) = self.current() else {
            return vec![Degraded::new(
                "begin",
                "P1, P3",
                "the cluster has no active node yet: nothing can be stored",
                "the first nodes have joined",
            )];
        };
        if self.has_always_been_alone() {
            return Vec::new();
        }
        let settings = &self.state().settings;
        let nodes = current.nodes().len();
        let zones = current.zones().len();
        let width = current.width();
        let replicas = settings.replicas as usize;
        let quorum = settings.write_quorum as usize;
        let mut degraded = Vec::new();
        if replicas > width {
            let (reason, until) = if nodes > width {
                let reason = format!("more than {REPLICA_LIMIT} are not supported");
                (reason, format!("replicas is {REPLICA_LIMIT} or less"))
            } else {
                let reason = format!("the cluster has {}", plural(nodes, "node"));
                (reason, format!("{} own blobs", plural(replicas, "node")))
            };
            let what = format!(
                "blobs have {} instead of {replicas}: {reason}",
                plural(width, "copy")
            );
            degraded.push(Degraded::new("copies", "P1, P2", what, until));
        }
        if quorum > width {
            let what = format!(
                "uploads are acknowledged at {} instead of {quorum}: the cluster has {}",
                plural(width, "copy"),
                plural(nodes, "node"),
            );
            let until = format!("{} own blobs", plural(quorum, "node"));
            degraded.push(Degraded::new("quorum", "P1", what, until));
        }
        if zones < replicas.min(nodes) {
            let loss = match zones {
                0 | 1 => "the loss of the zone loses blobs".into(),
                2 => "the loss of one zone may leave a single copy".into(),
                _ => {
                    let left = plural(zones - 1, "copy");
                    format!("the loss of one zone may leave {left}")
                }
            };
            let what = format!(
                "copies share zones: {} for {}; {loss}",
                plural(zones, "zone"),
                plural(width, "copy"),
            );
            let until = format!("nodes are in {}", plural(width, "zone"));
            degraded.push(Degraded::new("zones", "P2", what, until));
        }
        let hosts = self.hosts().collect::<BTreeSet<_>>().len();
        if hosts < width {
            let what = format!(
                "copies share machines: {} for {}",
                plural(hosts, "host"),
                plural(width, "copy"),
            );
            let until = format!("nodes are on {}", plural(width, "host"));
            degraded.push(Degraded::new("hosts", "P2", what, until));
        }
        if self.placements().len() > 1 {
            let what = format!(
                "blobs are moving after a change of nodes or settings: some have fewer than {} on \
                 their owners",
                plural(width, "copy"),
            );
            degraded.push(Degraded::new(MOVING, "P2", what, "blobs have moved"));
        }
        degraded.extend(self.owners_left(current));
        degraded.extend(self.active_without_slots(current));
        degraded
    }

    /// Returns `true` if the cluster has only ever had one node, either by design or because the
    /// others have not joined yet. The impact of losing that node is shown elsewhere, and a
    /// permanent warning would hide real ones.
    fn has_always_been_alone(&self) -> bool {
        self.epoch() == Epoch(1) && self.is_alone() && self.state().members.len() == 1
    }

    /// Returns the host of each node in the current epoch. A node without a host label counts as a
    /// separate host.
    fn hosts(&self) -> impl Iterator<Item = (Option<NodeId>, &str)> {
        let shares = self.state().epochs.last().map(|plan| plan.nodes.iter());
        shares.into_iter().flatten().map(|(id, share)| {
            let own = share.host.is_empty().then_some(*id);
            (own, &*share.host)
        })
    }

    /// Reports owners that were replaced and whose successors own nothing yet.
    fn owners_left(&self, current: &Placement) -> Option<Degraded> {
        let departed = current.nodes().filter(|node| self.member(*node).is_none());
        let departed = departed.count();
        let what = format!(
            "{} of epoch {} left the cluster: blobs have fewer than {}",
            plural(departed, "owner"),
            self.epoch(),
            plural(current.width(), "copy"),
        );
        let until = "another node has replaced them";
        (departed > 0).then(|| Degraded::new("gone", "P1, P2", what, until))
    }

    /// Reports active members that own nothing in this epoch.
    fn active_without_slots<'a>(
        &'a self,
        current: &'a Placement,
    ) -> impl Iterator<Item = Degraded> + 'a {
        let mut outside: BTreeMap<NodeId, &str> = BTreeMap::new();
        for (id, member) in &self.state().members {
            if member.status == MemberStatus::Active && !current.contains(*id) {
                outside.insert(*id, &member.name);
            }
        }
        outside.into_iter().map(|(id, name)| {
            let what = format!("node {name} is active but owns nothing in this epoch");
            Degraded::new(format!("outside:{id}"), "P2", what, "a new epoch begins")
        })
    }
}

fn plural(count: usize, noun: &str) -> String {
    match (count, noun.strip_suffix('y')) {
        (1, _) => format!("1 {noun}"),
        (_, Some(stem)) => format!("{count} {stem}ies"),
        (_, None) => format!("{count} {noun}s"),
    }
}
