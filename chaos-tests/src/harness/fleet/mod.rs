//! A fleet is a test cluster of real `weir` processes. A test can start, stop and break each node.
//!
//! ```text
//!  Fleet ── nodes, numbered in order of creation; numbers are never reused
//!    ├── lifecycle  init, join, start, kill, stop, pause, power cut, erase
//!    ├── exit       nodes that exit by themselves, or are slow to exit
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
//!    ├── clock      clock skew of individual nodes
//!    └── volumes    blobs on the volumes of stopped nodes
//! ```
//!
//! A fleet runs in one of two modes. In a [`Testbed`], each node has its own network and volume,
//! into which faults can be injected. On loopback, the nodes are ordinary processes with ordinary
//! directories. They can only be killed and paused, which needs no privileges.
//!
//! The fleet calls each node from that node's own namespace, so network faults do not affect the
//! responses. It records every change to a node in the [`EventLog`].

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

pub(crate) use self::secure::node_host_name;
pub use self::{
    commands::RunningCommand,
    exit::Exit,
    node::Node,
    options::Options,
    prepared_refs::{PREPARED_BLOB, prepared_uri},
    secure::CLUSTER_NAME,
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

/// A running cluster. Dropping it kills all its processes.
pub struct Fleet {
    // The field order matters: processes and volumes must be dropped before the testbed.
    nodes: Vec<Node>,
    testbed: Option<Testbed>,
    /// This process's own namespace, in which nodes run if there is no testbed.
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
    /// Time by which the process had exited. It may have responded to requests until then.
    pub done: Instant,
}

impl Fleet {
    /// Starts a fleet in a testbed. If this machine does not support testbeds, logs the reason and
    /// starts the fleet on loopback.
    pub fn start(trial: &Trial, options: Options) -> Result<Fleet> {
        match crate::faults::rig::available() {
            Ok(()) => Fleet::in_testbed(trial, options),
            Err(reason) => {
                trial.step(format!("on loopback: {reason}"));
                Fleet::on_loopback(trial, options)
            }
        }
    }

    /// Starts a fleet in a new testbed, and waits until all nodes serve.
    pub fn in_testbed(trial: &Trial, options: Options) -> Result<Fleet> {
        let events = create_event_log(trial, &options)?;
        let mut testbed = Testbed::new(trial, options.seed, events.clone())?;
        if options.host_names || options.secure {
            testbed.start_name_server()?;
        }
        Fleet::bootstrap(trial, options, events, Some(testbed))
    }

    /// Starts a fleet on loopback, and waits until all nodes serve.
    pub fn on_loopback(trial: &Trial, options: Options) -> Result<Fleet> {
        let events = create_event_log(trial, &options)?;
        Fleet::bootstrap(trial, options, events, None)
    }

    fn bootstrap(
        trial: &Trial,
        options: Options,
        events: EventLog,
        testbed: Option<Testbed>,
    ) -> Result<Fleet> {
        ensure!(!options.zones.is_empty(), "a fleet needs at least one zone");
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
            fleet.set_up_certificates()?;
        }
        for number in 0..fleet.options.nodes {
            fleet.make()?;
            if number == 0 {
                fleet.init(0)?;
                fleet.start_node(0)?;
                fleet.wait_bootstrapped()?;
                if fleet.options.refs > 0 {
                    fleet.prepare_refs()?;
                }
                if fleet.options.earlier_pushes > 0 {
                    fleet.push_earlier()?;
                }
            } else {
                // This node catches up while the next ones are created.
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

    /// Waits until other nodes can join the first one. It also serves clients by then, unless the
    /// cluster waits for more nodes before its first epoch.
    fn wait_bootstrapped(&mut self) -> Result<()> {
        let waits = |setting: &String| setting.starts_with("initial_nodes=");
        if self.options.cluster.iter().any(waits) {
            self.wait_status(0, "a leader", |status| status["leader"].is_string())?;
            return Ok(());
        }
        self.wait_serving(0)?;
        self.wait_members()
    }

    /// Creates a node without joining or starting it, and returns its number. Zones are assigned
    /// round-robin.
    pub fn make(&mut self) -> Result<usize> {
        let zones = &self.options.zones;
        let zone = zones[self.nodes.len() % zones.len()].clone();
        self.make_in(&zone)
    }

    /// Like [`make`](Self::make), in the given zone.
    pub(crate) fn make_in(&mut self, zone: &str) -> Result<usize> {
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
        let mut node = if self.options.tls {
            node.with_tls()
        } else {
            node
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
        // Reserve the node's number. Clients get its URL only once it is a member.
        let known = self.clients.add(node.client.clone());
        self.clients.set(known, None);
        self.nodes.push(node);
        Ok(number)
    }

    /// Returns the specification of a node's volume, and its capacity for blobs in bytes.
    fn volume_and_capacity(&self, number: usize) -> (VolumeSpec, u64) {
        let mut spec = self.options.volume;
        if self.options.small_last && number + 1 == self.options.nodes {
            spec.bytes /= 4;
            // Raft and the file system need as much space as on a large volume.
            return (spec, spec.bytes / 8);
        }
        (spec, spec.bytes / 4 * 3)
    }

    /// Returns the fleet's directory, which holds configurations, logs, records and, on loopback,
    /// the data.
    fn dir(&self) -> PathBuf {
        self.trial.dir().join(self.options.directory)
    }

    /// Returns the power cuts so far, oldest first.
    pub fn cuts(&self) -> &[Cut] {
        &self.cuts
    }

    /// Returns the node with this number.
    pub fn node(&self, number: usize) -> &Node {
        &self.nodes[number]
    }

    /// Returns all nodes that were ever created.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Fails if the log of any member contains `secret` or a private key.
    pub fn check_logs(&self, secret: &str) -> Result<()> {
        for node in self.nodes.iter().filter(|node| node.is_member) {
            let log = fs::read_to_string(node.log())?;
            let has_secret = [secret, "PRIVATE KEY"]
                .iter()
                .any(|word| log.contains(word));
            ensure!(!has_secret, "{} contains a secret", node.log().display());
        }
        Ok(())
    }

    /// Returns the numbers of all members, whether or not they are running.
    pub fn members(&self) -> Vec<usize> {
        self.numbers(|node| node.is_member)
    }

    /// Returns the numbers of the members that are running, are not paused, and have a writable
    /// volume.
    pub fn healthy(&self) -> Vec<usize> {
        self.numbers(|node| {
            let is_writable = node
                .volume
                .as_ref()
                .is_none_or(|volume| volume.is_writable());
            node.is_member && node.process.is_some() && !node.is_paused && is_writable
        })
    }

    fn numbers(&self, predicate: impl Fn(&Node) -> bool) -> Vec<usize> {
        let all = self.nodes.iter().enumerate();
        all.filter(|(_, node)| predicate(node))
            .map(|(number, _)| number)
            .collect()
    }

    /// Returns `true` if the test has deliberately corrupted the blobs of a member.
    pub(crate) fn is_rotten(&self) -> bool {
        self.nodes
            .iter()
            .any(|node| node.is_member && node.is_rotten)
    }

    /// Returns the client URLs of the members.
    pub fn urls(&self) -> Vec<String> {
        let members = self.members().into_iter();
        members
            .map(|number| self.node(number).client.clone())
            .collect()
    }

    /// Returns the list of members for load clients. It tracks later membership changes, and
    /// includes members that are not running.
    pub fn clients(&self) -> Nodes {
        self.clients.clone()
    }

    /// Returns a function that lists the IDs of all node processes started so far, including those
    /// that have exited.
    pub fn pids(&self) -> impl Fn() -> Vec<u32> + Send + 'static {
        let pids = self.pids.clone();
        move || pids.lock().clone()
    }

    /// Returns the process IDs of the nodes that have not been stopped or killed.
    #[must_use]
    pub fn running_pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(Node::pid).collect()
    }

    /// Sets whether a node counts as a member. Clients send requests only to members.
    pub(crate) fn set_member(&mut self, number: usize, is_member: bool) {
        let node = &mut self.nodes[number];
        node.is_member = is_member;
        let url = is_member.then(|| node.client.clone());
        self.clients.set(number as u16, url);
    }

    /// Moves the calling thread into the clients' network until the guard is dropped; see
    /// [`Testbed::enter`]. Does nothing on loopback.
    pub fn enter(&self) -> Result<Option<NetworkGuard>> {
        self.testbed.as_ref().map(Testbed::enter).transpose()
    }

    /// Returns the testbed. Fails on loopback.
    pub fn testbed(&self) -> Result<&Testbed> {
        self.testbed.as_ref().context("this fleet has no testbed")
    }

    /// Like [`testbed`](Self::testbed), for adding machines.
    pub(crate) fn testbed_mut(&mut self) -> Result<&mut Testbed> {
        self.testbed.as_mut().context("this fleet has no testbed")
    }

    /// Returns `true` if the fleet runs in a testbed.
    pub(crate) fn has_testbed(&self) -> bool {
        self.testbed.is_some()
    }

    /// Returns `true` if the volumes are on disks that support fault injection.
    pub(crate) fn has_disks(&self) -> bool {
        self.has_testbed() && self.options.volume.backing == Backing::FaultDisk
    }

    /// Swaps the addresses at which others reach two nodes.
    pub fn swap_addresses(&mut self, one: usize, two: usize) -> Result<()> {
        let namespaces = [self.namespace_number(one)?, self.namespace_number(two)?];
        self.testbed_mut()?
            .swap_addresses(namespaces[0], namespaces[1])
    }

    /// Swaps the ports of two stopped nodes on loopback, each in a different fleet.
    pub fn swap_ports(one: (&mut Fleet, usize), two: (&mut Fleet, usize)) -> Result<()> {
        let first = &mut one.0.nodes[one.1];
        let second = &mut two.0.nodes[two.1];
        ensure!(
            !first.is_running() && !second.is_running(),
            "both nodes must be stopped"
        );
        first.swap_addresses(second);
        for (fleet, number) in [one, two] {
            fleet.nodes[number].write_config()?;
            let is_member = fleet.nodes[number].is_member;
            fleet.set_member(number, is_member);
        }
        Ok(())
    }

    /// Returns the number of a node's namespace, which network fault rules refer to.
    pub fn namespace_number(&self, number: usize) -> Result<usize> {
        self.node(number)
            .namespace_number
            .context("this fleet has no testbed")
    }

    pub fn events(&self) -> &EventLog {
        &self.events
    }

    pub fn trial(&self) -> &Trial {
        &self.trial
    }

    /// Returns the options that the fleet was started with.
    pub fn options(&self) -> &Options {
        &self.options
    }
}

/// Creates the event log in the fleet's directory.
fn create_event_log(trial: &Trial, options: &Options) -> Result<EventLog> {
    let dir = trial.dir().join(options.directory);
    fs::create_dir_all(&dir)?;
    EventLog::new(trial, &dir.join("events.jsonl"))
}
