//! Software switch between namespaces, the only wire that they have, with rules for
//! each direction between two of them.
//!
//! The kernels that tests run on have no `netem`. So each namespace has a TUN
//! interface whose other end is read here; a packet is decided on by
//! [`rules`], a pure function, and written to the namespace whose address it has.
//!
//! Promised: rules hold for every packet that is read after [`Switch::lay`]
//! returned; packets already under way arrive as they were decided on. Each
//! direction draws from its own seeded sequence. A packet is what the
//! interface sent: up to its MTU, never a bundle.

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

/// Rules that hold until they are lifted.
#[derive(Debug)]
#[must_use = "rules are lifted by their layer"]
pub struct Layer(u64);

/// The handle of a running switch. Closed when dropped.
pub struct Switch {
    shared: Arc<Shared>,
    events: EventLog,
    engine: Option<JoinHandle<()>>,
}

struct Shared {
    /// Held for one packet or one change.
    state: Mutex<State>,
    /// Readable when the state has changed.
    wake: OwnedFd,
    seed: u64,
}

#[derive(Default)]
struct State {
    ports: Vec<Arc<OwnedFd>>,
    /// Ports by the last number of their address.
    routes: BTreeMap<u8, usize>,
    rules: Rules,
    wires: BTreeMap<Pair, Wire>,
    is_closed: bool,
}

impl Switch {
    /// A switch without ports.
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

    /// Plugs in a wire; its namespace has the address that ends in `octet`.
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

    /// Puts rules on directions, on top of those that there are, and enters
    /// them as `what`.
    pub fn lay(&self, what: &str, links: impl IntoIterator<Item = (Pair, Link)>) -> Layer {
        let mut merged: BTreeMap<Pair, Link> = BTreeMap::new();
        for (pair, link) in links {
            let before = merged.entry(pair).or_default();
            *before = before.and(link);
        }
        let mut written: BTreeMap<String, Vec<Pair>> = BTreeMap::new();
        for (pair, link) in &merged {
            written.entry(describe(link)).or_default().push(*pair);
        }
        let id = self.shared.state.lock().rules.lay(merged);
        let detail = json!({"rule": what, "layer": id, "links": written});
        self.events.enter("network", detail);
        Layer(id)
    }

    /// Takes rules away.
    pub fn lift(&self, layer: Layer) {
        self.shared.state.lock().rules.lift(layer.0);
        self.events.enter("network", json!({"lifted": layer.0}));
    }

    /// A view of the traffic, for other threads.
    pub fn traffic(&self) -> Traffic {
        Traffic(self.shared.clone())
    }

    /// Packet counts of a direction so far.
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
    /// Bytes that a port has exchanged so far with each other port, in both directions.
    #[must_use]
    pub fn bytes_with(&self, port: usize) -> BTreeMap<usize, u64> {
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
            // Its panic was printed; here is nobody to tell.
            let _ = engine.join();
        }
    }
}

impl Shared {
    fn wake(&self) {
        // Fails only when a wake is pending already.
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }

    /// All ports, or `None` once the switch is closed.
    fn open_ports(&self) -> Option<Vec<Arc<OwnedFd>>> {
        let state = self.state.lock();
        (!state.is_closed).then(|| state.ports.clone())
    }

    /// Destination and time of arrival of a packet; `None` if it is lost or for nobody
    /// here.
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

    /// Writes a packet to a port, which may be newer than the engine's list of ports. The
    /// packet is lost if the interface does not take it, as on any wire.
    fn deliver(&self, to: usize, packet: &[u8]) {
        let port = self.state.lock().ports[to].clone();
        let _ = rustix::io::write(port, packet);
    }
}

/// The last number of the address that an IPv4 packet within our network is
/// for.
fn destination(packet: &[u8]) -> Option<u8> {
    let header = packet.first_chunk::<20>()?;
    let is_ours = header[0] >> 4 == 4 && header[16..19] == super::testbed::NETWORK;
    is_ours.then_some(header[19])
}

/// Description of a link, for the record.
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
