//! A fleet is a test cluster of real `weir` processes. A test can start, stop and break each node.
//!
//! ```text
//!  Fleet ── nodes by number, the order in which they were made; never reused
//!    ├── lifecycle  init, join, start, kill, stop, pause, power cut, erase
//!    ├── exit       nodes that exit by themselves, or take their time to
//!    ├── copies     snapshots of volumes in use, and clones of nodes
//!    ├── agreed     the replicated state, as each node has applied it
//!    ├── disks      slow and failing disks below the volumes
//!    ├── members    drain, remove, replace: the commands of an operator
//!    ├── status     status, leader, metrics; waiting for conditions
//!    ├── refs       listing refs; a fleet restored from a backup
//!    ├── storage    compression and chunk lists
//!    ├── commands   `weir` in the namespace of a node
//!    ├── certs      certificates, made by `weir certs`
//!    ├── secure     the cluster of the deployment guide
//!    ├── clock      clock skew, for each node its own
//!    └── volumes    blobs on the volumes of stopped nodes
//! ```
//!
//! A fleet has one of two forms. In a [`Testbed`] each node has a network and a volume of
//! its own, with all their faults. On loopback the nodes are plain processes on plain
//! directories: they can be killed and paused, which needs no rights at all.
//!
//! Promised: a node is called from its own namespace, so that answers do not depend on the
//! faults of the network; every change of a node is in the [`EventLog`]; nodes die with the
//! fleet.

mod agreed;
mod certs;
pub mod clock;
mod commands;
mod copies;
mod disks;
mod exit;
mod lifecycle;
mod members;
mod moving;
mod node;
mod options;
mod prepared_refs;
mod refs;
mod secure;
mod status;
mod storage;
mod volumes;

use std::{fs, path::PathBuf, sync::Arc, time::Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use serde_json::json;

pub use self::{
    commands::Begun,
    exit::Exit,
    node::Node,
    options::Options,
    prepared_refs::{PREPARED_BLOB, prepared_uri},
    secure::{CLUSTER_NAME, node_host_name},
    status::row,
};
use crate::{
    Trial,
    faults::rig::{
        Backing, EventLog, Namespace, Testbed, VolumeSpec, log_pipe::LogPipe,
        namespace::NetworkGuard,
    },
    harness::program,
    workloads::load::Nodes,
};

/// A running cluster. Dropping it kills every process of it.
pub struct Fleet {
    // Dropped in this order: processes and volumes, then the testbed.
    nodes: Vec<Node>,
    testbed: Option<Testbed>,
    /// Namespace of processes without a testbed: the one of this process.
    plain: Arc<Namespace>,
    trial: Trial,
    events: EventLog,
    options: Options,
    weir: PathBuf,
    commands: std::cell::Cell<u32>,
    /// Number of calls of [`change_state`](Self::change_state).
    changes: std::cell::Cell<u32>,
    clients: Nodes,
    pids: Arc<Mutex<Vec<u32>>>,
    cuts: Vec<Cut>,
}

/// A power cut of one node.
#[derive(Clone, Copy, Debug)]
pub struct Cut {
    pub node: usize,
    pub ordered: Instant,
    /// Time at which its process was gone, with whatever it still might have answered.
    pub done: Instant,
}

impl Fleet {
    /// Starts a fleet in a testbed, or on loopback where this machine has none,
    /// and says so.
    pub fn start(trial: &Trial, options: Options) -> Result<Fleet> {
        match crate::faults::rig::available() {
            Ok(()) => Fleet::in_testbed(trial, options),
            Err(why) => {
                trial.step(format!("on loopback: {why}"));
                Fleet::on_loopback(trial, options)
            }
        }
    }

    /// Starts a fleet in a testbed of its own, and waits until all nodes serve.
    pub fn in_testbed(trial: &Trial, options: Options) -> Result<Fleet> {
        let events = record(trial, &options)?;
        let mut testbed = Testbed::new(trial, options.seed, events.clone())?;
        if options.host_names || options.secure {
            testbed.start_name_server()?;
        }
        Fleet::found(trial, options, events, Some(testbed))
    }

    /// Starts a fleet of plain processes, and waits until all nodes serve.
    pub fn on_loopback(trial: &Trial, options: Options) -> Result<Fleet> {
        let events = record(trial, &options)?;
        Fleet::found(trial, options, events, None)
    }

    fn found(
        trial: &Trial,
        options: Options,
        events: EventLog,
        testbed: Option<Testbed>,
    ) -> Result<Fleet> {
        ensure!(!options.zones.is_empty(), "a fleet has a zone");
        if options.clocks {
            clock::library()?;
        }
        let mut fleet = Fleet {
            nodes: Vec::new(),
            testbed,
            plain: Namespace::plain()?,
            trial: trial.clone(),
            events,
            weir: match &options.program {
                Some(other) => other.clone(),
                None => program::weir(trial)?,
            },
            commands: std::cell::Cell::new(0),
            changes: std::cell::Cell::new(0),
            clients: Nodes::default(),
            pids: Arc::default(),
            cuts: Vec::new(),
            options,
        };
        if fleet.options.tls {
            fleet.begin_certificates()?;
        }
        for number in 0..fleet.options.nodes {
            fleet.make()?;
            if number == 0 {
                fleet.init(0)?;
                fleet.start_node(0)?;
                fleet.wait_founded()?;
                if fleet.options.refs > 0 {
                    fleet.prepare_refs()?;
                }
                if fleet.options.earlier_pushes > 0 {
                    fleet.push_earlier()?;
                }
            } else {
                // They catch up while the next are made.
                fleet.join(number)?;
                fleet.start_node(number)?;
            }
        }
        for number in (1..fleet.options.nodes).filter(|_| fleet.options.refs > 0) {
            fleet.wait_prepared_refs(number)?;
        }
        fleet.wait_all_serving()?;
        fleet.wait_members()?;
        Ok(fleet)
    }

    /// Waits until the first node can take others in. It serves by then, unless the
    /// cluster waits for more nodes before its first epoch.
    fn wait_founded(&mut self) -> Result<()> {
        let waits = |setting: &String| setting.starts_with("initial_nodes=");
        if self.options.cluster.iter().any(waits) {
            self.wait_status(0, "a leader", |status| status["leader"].is_string())?;
            return Ok(());
        }
        self.wait_serving(0)?;
        self.wait_members()
    }

    /// Makes a node that is no member yet and does not run; returns its number. Its
    /// zone is the next in turn.
    pub fn make(&mut self) -> Result<usize> {
        let zones = &self.options.zones;
        let zone = zones[self.nodes.len() % zones.len()].clone();
        self.make_in(&zone)
    }

    /// As [`make`](Self::make), in a given zone.
    pub fn make_in(&mut self, zone: &str) -> Result<usize> {
        let number = self.nodes.len();
        let name = format!("n{}", number + 1);
        let dir = self.dir().join("nodes").join(&name);
        fs::create_dir_all(&dir)?;
        let (spec, capacity_bytes) = self.volume_and_capacity(number);
        let node = match &mut self.testbed {
            Some(testbed) => {
                let namespace = testbed.add_namespace()?;
                let volume = testbed.volume(&name, spec)?;
                Node::in_namespace(&name, zone, dir, testbed, namespace, volume)
            }
            None => Node::on_loopback(&name, zone, dir, self.plain.clone())?,
        };
        let mut node = match self.options.tls {
            true => node.with_tls(),
            false => node,
        };
        if self.options.secure {
            node.secure(node_host_name(number));
        }
        if self.options.host_names {
            node.advertise_host_name()?;
        }
        if self.options.piped_logs {
            node.log_pipe = Some(LogPipe::new(&node.log())?);
        }
        node.capacity_bytes = capacity_bytes;
        node.write_config()?;
        clock::set(&node, 0)?;
        self.events.enter(
            "made",
            json!({"node": name, "zone": zone, "client": node.client}),
        );
        // PendingOperation to clients once it is a member.
        let known = self.clients.add(node.client.clone());
        self.clients.set(known, None);
        self.nodes.push(node);
        Ok(number)
    }

    /// The volume of a node, and the part of it that is for blobs.
    fn volume_and_capacity(&self, number: usize) -> (VolumeSpec, u64) {
        let mut spec = self.options.volume;
        if self.options.small_last && number + 1 == self.options.nodes {
            spec.bytes /= 4;
            // Raft and the file system need as much as on a large volume.
            return (spec, spec.bytes / 8);
        }
        (spec, spec.bytes / 4 * 3)
    }

    /// The fleet's folder: configurations, logs, data on loopback, and records.
    fn dir(&self) -> PathBuf {
        self.trial.dir().join(self.options.folder)
    }

    /// Power cuts so far, in their order.
    pub fn cuts(&self) -> &[Cut] {
        &self.cuts
    }

    /// A node by its number.
    pub fn node(&self, number: usize) -> &Node {
        &self.nodes[number]
    }

    /// All nodes that were ever made.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Insists that a secret is in the log of no member, and no private key either.
    pub fn check_logs(&self, secret: &str) -> Result<()> {
        for node in self.nodes.iter().filter(|node| node.is_member) {
            let log = fs::read_to_string(node.log())?;
            let told = [secret, "PRIVATE KEY"]
                .iter()
                .any(|word| log.contains(word));
            ensure!(!told, "{} has a secret", node.log().display());
        }
        Ok(())
    }

    /// Numbers of the nodes that are members, running or not.
    pub fn members(&self) -> Vec<usize> {
        self.numbers(|node| node.is_member)
    }

    /// Numbers of the healthy members: they run, are not paused, and have a volume that
    /// takes writes.
    pub fn healthy(&self) -> Vec<usize> {
        self.numbers(|node| {
            let is_well = node.volume.as_ref().is_none_or(|volume| volume.is_well());
            node.is_member && node.process.is_some() && !node.is_paused && is_well
        })
    }

    fn numbers(&self, fits: impl Fn(&Node) -> bool) -> Vec<usize> {
        let all = self.nodes.iter().enumerate();
        all.filter(|(_, node)| fits(node))
            .map(|(number, _)| number)
            .collect()
    }

    /// `true` if bytes of a member's blobs were changed on purpose.
    pub fn is_rotten(&self) -> bool {
        self.nodes
            .iter()
            .any(|node| node.is_member && node.is_rotten)
    }

    /// URLs of the members for clients.
    pub fn urls(&self) -> Vec<String> {
        let members = self.members().into_iter();
        members
            .map(|number| self.node(number).client.clone())
            .collect()
    }

    /// The members as clients ask them, by number; follows what becomes of
    /// the fleet. A member that does not run is still asked.
    pub fn clients(&self) -> Nodes {
        self.clients.clone()
    }

    /// Every process that was started as a node so far, also those that have
    /// ended; follows what becomes of the fleet.
    pub fn pids(&self) -> impl Fn() -> Vec<u32> + Send + 'static {
        let pids = self.pids.clone();
        move || pids.lock().clone()
    }

    /// Counts a node among the members, to which clients send requests, or not.
    pub(crate) fn set_member(&mut self, number: usize, is_member: bool) {
        let node = &mut self.nodes[number];
        node.is_member = is_member;
        let url = is_member.then(|| node.client.clone());
        self.clients.set(number as u16, url);
    }

    /// Moves the calling thread into the network of the clients, until the guard is
    /// dropped; see [`Testbed::enter`]. On loopback that is where it is already.
    pub fn enter(&self) -> Result<Option<NetworkGuard>> {
        self.testbed.as_ref().map(Testbed::enter).transpose()
    }

    /// The testbed, for a fleet that is in one.
    pub fn testbed(&self) -> Result<&Testbed> {
        self.testbed.as_ref().context("this fleet is in no testbed")
    }

    /// Like [`testbed`](Self::testbed), to add machines to it.
    pub fn testbed_mut(&mut self) -> Result<&mut Testbed> {
        self.testbed.as_mut().context("this fleet is in no testbed")
    }

    /// `true` if the fleet is in a testbed.
    pub fn has_testbed(&self) -> bool {
        self.testbed.is_some()
    }

    /// `true` if its volumes are on disks that can be made to fail.
    pub fn has_disks(&self) -> bool {
        self.has_testbed() && self.options.volume.backing == Backing::FaultDisk
    }

    /// Exchanges the addresses of two nodes, as others see them.
    pub fn swap_addresses(&mut self, one: usize, two: usize) -> Result<()> {
        let namespaces = [self.namespace_number(one)?, self.namespace_number(two)?];
        self.testbed_mut()?
            .swap_addresses(namespaces[0], namespaces[1])
    }

    /// Exchanges the ports of two nodes on loopback, which may be of two fleets and must
    /// not run.
    pub fn swap_ports(one: (&mut Fleet, usize), two: (&mut Fleet, usize)) -> Result<()> {
        let (first, second) = (&mut one.0.nodes[one.1], &mut two.0.nodes[two.1]);
        ensure!(!first.is_running() && !second.is_running(), "they run");
        first.swap_addresses(second);
        for (fleet, number) in [one, two] {
            fleet.nodes[number].write_config()?;
            let is_member = fleet.nodes[number].is_member;
            fleet.set_member(number, is_member);
        }
        Ok(())
    }

    /// The number of a node's namespace, for the rules of the network.
    pub fn namespace_number(&self, number: usize) -> Result<usize> {
        self.node(number)
            .namespace_number
            .context("this fleet is in no testbed")
    }

    /// The event log of this run.
    pub fn events(&self) -> &EventLog {
        &self.events
    }

    /// The trial it belongs to.
    pub fn trial(&self) -> &Trial {
        &self.trial
    }

    /// The configuration that it was started with.
    pub fn options(&self) -> &Options {
        &self.options
    }
}

/// The event log of a fleet, in its folder.
fn record(trial: &Trial, options: &Options) -> Result<EventLog> {
    let dir = trial.dir().join(options.folder);
    fs::create_dir_all(&dir)?;
    EventLog::new(trial, &dir.join("events.jsonl"))
}
