//! A software switch that is the only connection between namespaces. It has separate rules for each
//! direction between two namespaces.
//!
//! The kernels that the tests run on have no `netem`. Instead, each namespace has a TUN interface
//! whose other end the switch reads. [`rules`] decides whether and when each packet arrives, and
//! the switch writes it to the namespace with the destination address.
//!
//! Guarantees: new rules apply to every packet that is read after [`Switch::add_layer`] returns, and do
//! not affect packets in flight. Each direction has its own seeded random generator. Rules apply to
//! single packets of at most the MTU, never to batches.

mod engine;
pub mod rules;
pub(super) mod tun;

use std::{
    collections::BTreeMap,
    os::fd::OwnedFd,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::Result;
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use serde_json::json;

use self::rules::{Arrival, Rules, Wire};
pub use self::rules::{Counts, Link, Pair};
use super::EventLog;

/// A handle to a set of rules, which apply until it is passed to [`Switch::lift`].
#[derive(Debug)]
#[must_use = "the layer is needed to remove the rules"]
pub struct Layer(u64);

/// The handle of a running switch. Closed when dropped.
pub struct Switch {
    shared: Arc<Shared>,
    events: EventLog,
    engine: Option<JoinHandle<()>>,
}

struct Shared {
    /// The lock is held for one packet or one change.
    state: Mutex<State>,
    /// An eventfd that becomes readable when the state changes.
    wake: OwnedFd,
    seed: u64,
}

#[derive(Default)]
struct State {
    ports: Vec<Arc<OwnedFd>>,
    /// Ports by the last octet of their address.
    routes: BTreeMap<u8, usize>,
    rules: Rules,
    wires: BTreeMap<Pair, Wire>,
    is_closed: bool,
}

impl Switch {
    /// Starts a switch without ports.
    pub(super) fn new(seed: u64, events: EventLog) -> Result<Switch> {
        let flags = EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC;
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            wake: eventfd(0, flags)?,
            seed,
        });
        let inner = shared.clone();
        let start = Instant::now();
        let engine = thread::Builder::new()
            .name("switch".into())
            .spawn(move || engine::run(&inner, start))?;
        Ok(Switch {
            shared,
            events,
            engine: Some(engine),
        })
    }

    /// Connects the TUN interface whose address ends in `octet`, and returns its port.
    pub(super) fn plug(&self, tun: OwnedFd, octet: u8) -> usize {
        let mut state = self.shared.state.lock();
        let port = state.ports.len();
        state.ports.push(Arc::new(tun));
        state.routes.insert(octet, port);
        drop(state);
        self.shared.wake();
        port
    }

    /// Sends packets for an address to another port.
    pub(super) fn route(&self, octet: u8, port: usize) {
        self.shared.state.lock().routes.insert(octet, port);
    }

    /// Adds a layer of rules on top of the existing ones, and logs it as `what`.
    pub fn add_layer(&self, what: &str, links: impl IntoIterator<Item = (Pair, Link)>) -> Layer {
        let mut merged: BTreeMap<Pair, Link> = BTreeMap::new();
        for (pair, link) in links {
            let before = merged.entry(pair).or_default();
            *before = before.and(link);
        }
        let mut written: BTreeMap<String, Vec<Pair>> = BTreeMap::new();
        for (pair, link) in &merged {
            written.entry(describe(link)).or_default().push(*pair);
        }
        let id = self.shared.state.lock().rules.add_layer(merged);
        let detail = json!({"rule": what, "layer": id, "links": written});
        self.events.enter("network", detail);
        Layer(id)
    }

    /// Removes a layer of rules.
    pub fn lift(&self, layer: Layer) {
        self.shared.state.lock().rules.lift(layer.0);
        self.events.enter("network", json!({"lifted": layer.0}));
    }

    /// Returns a view of the traffic for other threads.
    pub fn traffic(&self) -> Traffic {
        Traffic(self.shared.clone())
    }

    /// Returns the packet counts of one direction.
    pub fn counts(&self, pair: Pair) -> Counts {
        let state = self.shared.state.lock();
        state
            .wires
            .get(&pair)
            .map_or_else(Counts::default, |wire| wire.counts)
    }
}

/// The traffic of a switch.
pub struct Traffic(Arc<Shared>);

impl Traffic {
    /// Returns the bytes that a port has exchanged with each other port, in both directions.
    #[must_use]
    pub(crate) fn bytes_with(&self, port: usize) -> BTreeMap<usize, u64> {
        let mut bytes = BTreeMap::new();
        for (&(from, to), wire) in &self.0.state.lock().wires {
            if from == port || to == port {
                let other = if from == port { to } else { from };
                *bytes.entry(other).or_default() += wire.counts.bytes;
            }
        }
        bytes
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.shared.state.lock().is_closed = true;
        self.shared.wake();
        if let Some(engine) = self.engine.take() {
            // If the thread panicked, the panic has been printed already.
            let _ = engine.join();
        }
    }
}

impl Shared {
    fn wake(&self) {
        // This fails only if a wakeup is already pending.
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }

    /// Returns all ports, or `None` once the switch is closed.
    fn open_ports(&self) -> Option<Vec<Arc<OwnedFd>>> {
        let state = self.state.lock();
        (!state.is_closed).then(|| state.ports.clone())
    }

    /// Returns the destination port and arrival time of a packet, or `None` if it is dropped or has
    /// no route.
    fn decide(&self, from: usize, packet: &[u8], now: Duration) -> Option<(usize, Arrival)> {
        let octet = destination(packet)?;
        let mut state = self.state.lock();
        let state = &mut *state;
        let to = *state.routes.get(&octet)?;
        let link = state.rules.link((from, to));
        let wire = state
            .wires
            .entry((from, to))
            .or_insert_with(|| Wire::new(self.seed, (from, to)));
        let arrival = wire.send(&link, now, packet.len())?;
        Some((to, arrival))
    }

    /// Writes a packet to a port, which may be newer than the engine's list of ports. The packet is
    /// lost if the interface rejects it, as on a real network.
    fn deliver(&self, to: usize, packet: &[u8]) {
        let port = self.state.lock().ports[to].clone();
        let _ = rustix::io::write(port, packet);
    }
}

/// Returns the last octet of the destination of an IPv4 packet, if it is in the testbed's network.
fn destination(packet: &[u8]) -> Option<u8> {
    let header = packet.first_chunk::<20>()?;
    let is_ours = header[0] >> 4 == 4 && header[16..19] == super::testbed::NETWORK;
    is_ours.then_some(header[19])
}

/// Describes a link for the event log.
fn describe(link: &Link) -> String {
    let mut words = Vec::new();
    if link.cut {
        words.push("cut".to_owned());
    }
    for (name, time) in [("delay", link.delay), ("jitter", link.jitter)] {
        if !time.is_zero() {
            words.push(format!("{name} {} ms", time.as_secs_f64() * 1e3));
        }
    }
    for (name, share) in [
        ("loss", link.loss),
        ("duplicate", link.duplicate),
        ("reorder", link.reorder),
    ] {
        if share > 0.0 {
            words.push(format!("{name} {:.1} %", share * 100.0));
        }
    }
    if let Some(rate) = link.rate {
        words.push(format!("rate {rate} bit/s"));
    }
    words.join(", ")
}
