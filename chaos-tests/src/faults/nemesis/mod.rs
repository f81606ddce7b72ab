//! The named faults, and the scripts that schedule them.
//!
//! ```text
//!  Script ── steps generated from a seed, each with one or more faults and a duration
//!    └── Fault ── inject → ticks → heal; the seed selects the victims
//!          └── Fleet, Testbed, Volume ── apply the fault, and record it in the EventLog
//! ```
//!
//! Guarantees: the same script on the same fleet injects the same faults. [`Fault::heal`] undoes a
//! fault, even if its injection failed partway. After a step is healed, every member serves again,
//! and lost replicas have been restored.
//!
//! Timing is not reproducible: a fault may hit a different point of the workload, and a different
//! node may be the leader.
//!
//! Each file is named after its fault. The simplest faults are in the table in `node_fault`.

mod blocked_stderr;
mod churn;
mod cloned;
mod crowd;
mod damage;
mod descriptors;
mod disk_errors;
mod disk_full;
mod firewall;
mod flap;
mod frozen_disk;
mod lost_alone;
mod names;
mod network;
mod node_fault;
mod old_image;
mod partition;
mod power_cut;
mod raft_deleted;
mod rejection;
mod removed_unaware;
mod restored;
mod rot;
mod script;
mod slow_dns;
mod starve;
mod target;
mod zone_loss;

use anyhow::{Context, Result};

use self::{
    blocked_stderr::BlockedStderr,
    churn::Churn,
    cloned::Cloned,
    crowd::Crowd,
    damage::{Damage, Part},
    descriptors::NoDescriptors,
    disk_errors::DiskErrors,
    disk_full::DiskFull,
    firewall::Firewall,
    flap::Flap,
    frozen_disk::FrozenDisk,
    lost_alone::LostAlone,
    names::Names,
    network::{Impairment, Network},
    node_fault::{
        Actions, CLOCK, KILL, NodeFault, PAUSE, READ_ONLY, REMOVED_RETURNS, REPLACE, SLOW_DISK,
        STOP, VANISH,
    },
    old_image::OldImage,
    partition::{Partition, Shape},
    power_cut::PowerCut,
    raft_deleted::{Others, RaftDeleted},
    removed_unaware::RemovedUnaware,
    restored::{Restored, StartOrder},
    rot::Rot,
    slow_dns::SlowDns,
    starve::{ScarceResource, Starve},
    target::Target,
    zone_loss::ZoneLoss,
};
pub(crate) use self::{crowd::CROWD_FAILED, script::Hit};
pub use self::{
    crowd::upload_at_once,
    script::{Order, Script, Step},
};
use crate::{faults::rig::faultdisk::Access, harness::fleet::Fleet};

/// The event that is logged when a node did not recover by itself and had to be restarted.
pub(crate) const NEEDED_RESTART: &str = "did not come back by itself";

/// The event that is logged when the cluster accepts a node that is not, or is no longer, a member.
pub(crate) const STALE_NODE_ACCEPTED: &str = "was believed";

/// A fault that can be injected into a fleet and healed.
pub trait Fault: Send {
    /// Chooses victims and begins the fault.
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()>;

    /// Advances the fault. It is called about twice a second, with the elapsed fraction of the
    /// step.
    fn tick(&mut self, _fleet: &mut Fleet, _passed: f64) -> Result<()> {
        Ok(())
    }

    /// Returns the current victims, or none if the fault targets no particular member.
    fn victims(&self) -> &[usize] {
        &[]
    }

    /// Undoes as much of the fault as was injected. Restarts nodes, but does not wait for them.
    fn heal(&mut self, fleet: &mut Fleet) -> Result<()>;

    /// Checks the recovery of the victims, once the other faults of the step are healed too.
    fn check_recovery(&mut self, _fleet: &mut Fleet) -> Result<()> {
        Ok(())
    }
}

/// What a fault requires of a fleet, from least to most demanding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Needs {
    /// Only processes.
    Processes,
    /// Networks and volumes.
    Testbed,
    /// A testbed in which nodes know each other by host names.
    HostNames,
    /// A testbed in which nodes log to pipes.
    PipedLogs,
    /// Volumes on disks that fail on command.
    Disks,
    /// Wall clocks that can be stepped.
    Clocks,
}

/// An entry of the table of faults.
pub struct Kind {
    /// The name in scripts and event logs.
    pub name: &'static str,
    pub needs: Needs,
    /// Whether the fault loses replicas. If so, the next fault may have to wait for repair.
    pub(crate) loses_copies: bool,
    /// Creates the fault with a seed for its random choices.
    pub make: fn(seed: u64) -> Box<dyn Fault>,
}

impl Kind {
    /// Returns `true` if the fleet meets the requirements of this fault.
    pub fn fits(&self, fleet: &Fleet) -> bool {
        match self.needs {
            Needs::Processes => true,
            Needs::Testbed => fleet.has_testbed(),
            Needs::HostNames => fleet.has_testbed() && fleet.options().host_names,
            Needs::PipedLogs => fleet.has_testbed() && fleet.options().piped_logs,
            Needs::Disks => fleet.has_disks(),
            Needs::Clocks => fleet.options().clocks,
        }
    }
}

/// Returns the fault with this name.
pub fn find(name: &str) -> Result<&'static Kind> {
    let found = KINDS.iter().find(|kind| kind.name == name);
    found.with_context(|| format!("unknown fault {name:?}"))
}

const fn transient(
    name: &'static str,
    needs: Needs,
    make: fn(seed: u64) -> Box<dyn Fault>,
) -> Kind {
    Kind {
        name,
        needs,
        loses_copies: false,
        make,
    }
}

const fn lossy(name: &'static str, needs: Needs, make: fn(seed: u64) -> Box<dyn Fault>) -> Kind {
    Kind {
        name,
        needs,
        loses_copies: true,
        make,
    }
}

fn on_nodes(seed: u64, target: Target, actions: &'static Actions) -> Box<dyn Fault> {
    Box::new(NodeFault::new(seed, target, actions))
}

use Needs::{Clocks, Disks, HostNames, PipedLogs, Processes, Testbed};

/// Table of all faults.
#[rustfmt::skip]
pub static KINDS: &[Kind] = &[
    transient("kill", Processes, |seed| on_nodes(seed, Target::Any, &KILL)),
    transient("kill-leader", Processes, |seed| on_nodes(seed, Target::Leader, &KILL)),
    transient("stop", Processes, |seed| on_nodes(seed, Target::Any, &STOP)),
    transient("stop-leader", Processes, |seed| on_nodes(seed, Target::Leader, &STOP)),
    transient("pause", Processes, |seed| on_nodes(seed, Target::Any, &PAUSE)),
    transient("pause-leader", Processes, |seed| on_nodes(seed, Target::Leader, &PAUSE)),
    transient("flap", Processes, |seed| Box::new(Flap::new(seed, Target::Any))),
    transient("power-cut", Testbed, |seed| Box::new(PowerCut::new(seed, Target::Any))),
    transient("power-cut-leader", Testbed, |seed| Box::new(PowerCut::new(seed, Target::Leader))),
    transient("power-cut-all", Testbed, |seed| Box::new(PowerCut::new(seed, Target::All))),
    transient("torn-cut", Disks, |seed| Box::new(PowerCut::torn(seed, Target::Any))),
    transient("torn-cut-all", Disks, |seed| Box::new(PowerCut::torn(seed, Target::All))),
    transient("zone-loss", Processes, |seed| Box::new(ZoneLoss::new(seed))),
    transient("isolate", Testbed, |seed| Box::new(Partition::new(seed, Shape::Isolate(Target::Any)))),
    transient("leader-alone", Testbed, |seed| Box::new(Partition::new(seed, Shape::Isolate(Target::Leader)))),
    transient("zone-away", Testbed, |seed| Box::new(Partition::new(seed, Shape::Isolate(Target::Zone)))),
    transient("halves", Testbed, |seed| Box::new(Partition::new(seed, Shape::Halves))),
    transient("deaf", Testbed, |seed| Box::new(Partition::new(seed, Shape::Deaf(Target::Any)))),
    transient("deaf-leader", Testbed, |seed| Box::new(Partition::new(seed, Shape::Deaf(Target::Leader)))),
    transient("mute", Testbed, |seed| Box::new(Partition::new(seed, Shape::Mute(Target::Any)))),
    transient("mute-leader", Testbed, |seed| Box::new(Partition::new(seed, Shape::Mute(Target::Leader)))),
    transient("ring", Testbed, |seed| Box::new(Partition::new(seed, Shape::Ring))),
    transient("bridge", Testbed, |seed| Box::new(Partition::new(seed, Shape::Bridge))),
    transient("clients-away", Testbed, |seed| Box::new(Partition::new(seed, Shape::Clients(Target::Any)))),
    transient("delay", Testbed, |seed| Box::new(Network::new(seed, Impairment::Delay))),
    transient("loss", Testbed, |seed| Box::new(Network::new(seed, Impairment::Loss))),
    transient("duplicate", Testbed, |seed| Box::new(Network::new(seed, Impairment::Duplicate))),
    transient("reorder", Testbed, |seed| Box::new(Network::new(seed, Impairment::Reorder))),
    transient("rate", Testbed, |seed| Box::new(Network::new(seed, Impairment::Rate))),
    transient("names", Testbed, |seed| Box::new(Names::new(seed))),
    transient("disk-full", Testbed, |seed| Box::new(DiskFull::bytes(seed))),
    transient("inodes-full", Testbed, |seed| Box::new(DiskFull::inodes(seed))),
    transient("read-only", Testbed, |seed| on_nodes(seed, Target::Any, &READ_ONLY)),
    transient("vanish", Testbed, |seed| on_nodes(seed, Target::Any, &VANISH)),
    transient("read-errors", Disks, |seed| Box::new(DiskErrors::new(seed, Access::Read))),
    transient("write-errors", Disks, |seed| Box::new(DiskErrors::new(seed, Access::Write))),
    transient("sync-errors", Disks, |seed| Box::new(DiskErrors::new(seed, Access::Sync))),
    transient("slow-disk", Disks, |seed| on_nodes(seed, Target::Any, &SLOW_DISK)),
    transient("slow-disk-leader", Disks, |seed| on_nodes(seed, Target::Leader, &SLOW_DISK)),
    lossy("rot", Testbed, |seed| Box::new(Rot::new(seed))),
    lossy("damage-journal", Testbed, |seed| Box::new(Damage::new(seed, Part::Journal))),
    lossy("damage-tail", Testbed, |seed| Box::new(Damage::new(seed, Part::Tail))),
    lossy("damage-snapshot", Testbed, |seed| Box::new(Damage::new(seed, Part::Snapshot))),
    lossy("damage-state", Testbed, |seed| Box::new(Damage::new(seed, Part::State))),
    transient("clock", Clocks, |seed| on_nodes(seed, Target::Any, &CLOCK)),
    transient("clock-all", Clocks, |seed| on_nodes(seed, Target::All, &CLOCK)),
    transient("crowd", Processes, |seed| Box::new(Crowd::new(seed))),
    lossy("churn", Processes, |_| Box::new(Churn::new())),
    lossy("replace", Processes, |seed| on_nodes(seed, Target::Any, &REPLACE)),
    lossy("removed-returns", Processes, |seed| on_nodes(seed, Target::Any, &REMOVED_RETURNS)),
    lossy("removed-unaware", Testbed, |seed| Box::new(RemovedUnaware::new(seed))),
    lossy("lost-alone", Testbed, |seed| Box::new(LostAlone::new(seed, Target::Any))),
    lossy("old-image", Testbed, |seed| Box::new(OldImage::new(seed))),
    transient("starve-files", Processes, |seed| Box::new(Starve::new(seed, ScarceResource::Files))),
    transient("starve-cpu", Testbed, |seed| Box::new(Starve::new(seed, ScarceResource::Cpu))),
    transient("unreachable", Testbed, |seed| Box::new(Firewall::new(seed, Target::Any))),
    transient("unreachable-leader", Testbed, |seed| Box::new(Firewall::new(seed, Target::Leader))),
    transient("slow-dns", HostNames, |seed| Box::new(SlowDns::new(seed))),
    transient("blocked-stderr", PipedLogs, |seed| Box::new(BlockedStderr::new(seed))),
    transient("frozen-disk", Testbed, |seed| Box::new(FrozenDisk::new(seed, Target::Any))),
    transient("frozen-disk-leader", Testbed, |seed| Box::new(FrozenDisk::new(seed, Target::Leader))),
    transient("no-descriptors", Processes, |seed| Box::new(NoDescriptors::new(seed))),
    transient("majority-down", Processes, |seed| on_nodes(seed, Target::Majority, &KILL)),
    lossy("restored", Testbed, |seed| Box::new(Restored::new(seed, StartOrder::Any))),
    lossy("restored-newest-last", Testbed, |seed| Box::new(Restored::new(seed, StartOrder::NewestLast))),
    lossy("cloned-volume", Testbed, |seed| Box::new(Cloned::new(seed, Target::Follower))),
    lossy("cloned-leader", Testbed, |seed| Box::new(Cloned::new(seed, Target::Leader))),
    lossy("raft-deleted", Processes, |seed| Box::new(RaftDeleted::new(seed, Others::Running))),
    lossy("raft-deleted-behind", Processes, |seed| Box::new(RaftDeleted::new(seed, Others::Behind))),
];
