//! Limits the open connections of a port, and shares them evenly among callers.
//!
//! A connection takes memory and a file descriptor before its caller is known. So an address or
//! certificate gets another connection only while it has fewer than remain free: about half of all
//! if it is alone, and a third if there is another like it. A trusted HTTP proxy may use all of
//! them, since it serves many clients.

use std::{net::IpAddr, sync::Arc, time::Duration};

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};
use weir_auth::access::Identity;
use weir_core::shortage::{self, Resource};

use super::{
    port::Port,
    quota::{Holder, Quota, QuotaPermit},
};

/// The memory of a connection with small buffers. `FULL_BYTES` is the maximum that full-size
/// buffers add.
const LEAN_BYTES: u64 = 48 << 10;
const FULL_BYTES: u64 = 768 << 10;

/// The last 1/`RESERVED_PART` of the connections is reserved for callers that have fewer than two.
const RESERVED_PART: usize = 16;
const FEW: usize = 2;

/// The interval at which an idle connection checks whether its slot is needed.
const IDLE_CHECK: Duration = Duration::from_secs(5);

/// The connection limits of a port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConnectionLimits {
    pub open: usize,
    /// The number of open connections that may have full-size buffers.
    pub full_size: usize,
    /// The resource that limits the connections to fewer than the operator configured, if any.
    pub limited_by: Option<Resource>,
}

impl ConnectionLimits {
    pub fn configured(open: usize) -> Self {
        Self {
            open,
            full_size: open,
            limited_by: None,
        }
    }

    /// Returns the configured limit, reduced to what fits into `memory_bytes` and `files`
    /// descriptors. At least a quarter of the memory is left for full-size buffers.
    pub fn within(configured: usize, memory_bytes: u64, files: usize) -> Self {
        let fitting = (memory_bytes / 4 * 3 / LEAN_BYTES) as usize;
        let limits = [
            (configured, None),
            (files, Some(Resource::OpenFiles)),
            (fitting, Some(Resource::Memory)),
        ];
        let (open, limited_by) = limits
            .into_iter()
            .min_by_key(|limit| limit.0)
            .unwrap_or_default();
        Self {
            open: open.max(1),
            full_size: ((memory_bytes - open as u64 * LEAN_BYTES) / FULL_BYTES) as usize,
            limited_by,
        }
    }
}

/// Metrics of the open and the rejected connections of each port. Clones share them.
#[derive(Clone, Debug)]
pub struct ConnectionCounts {
    open: Family<PortLabel, Gauge>,
    rejected: Family<PortLabel, Counter>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct PortLabel {
    port: &'static str,
}

/// Counts and limits the connections of one port.
pub(super) struct Connections {
    limits: ConnectionLimits,
    all: Arc<Semaphore>,
    full_size: Arc<Semaphore>,
    each: Arc<Quota>,
    gauge: Gauge,
    rejected: Counter,
}

/// A guard that counts as one open connection until it is dropped.
pub(super) struct ConnectionSlot {
    connections: Arc<Connections>,
    _of_all: OwnedSemaphorePermit,
    full_size: Option<OwnedSemaphorePermit>,
    of_holders: Vec<QuotaPermit>,
}

impl Default for ConnectionCounts {
    fn default() -> Self {
        let counts = Self {
            open: Family::default(),
            rejected: Family::default(),
        };
        for port in [Port::Client, Port::Peer, Port::Admin] {
            counts.of(port);
        }
        counts
    }
}

impl ConnectionCounts {
    fn of(&self, port: Port) -> (Gauge, Counter) {
        let label = PortLabel { port: port.name() };
        let open = self.open.get_or_create_owned(&label);
        (open, self.rejected.get_or_create_owned(&label))
    }

    /// Registers these metrics in a registry.
    pub(crate) fn register(&self, page: &mut Registry) {
        page.register("connections", "Open connections by port", self.open.clone());
        page.register(
            "refused_connections",
            "Connections that were closed immediately, at the limit listen.connections",
            self.rejected.clone(),
        );
    }
}

impl Connections {
    pub(super) fn new(
        port: Port,
        limits: ConnectionLimits,
        counts: &ConnectionCounts,
    ) -> Arc<Self> {
        let (gauge, rejected) = counts.of(port);
        let permits = |count: usize| Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS)));
        Arc::new(Self {
            limits,
            all: permits(limits.open),
            full_size: permits(limits.full_size),
            each: Arc::default(),
            gauge,
            rejected,
        })
    }

    /// Counts a new connection. Returns `None` if the port is at its limit.
    pub(super) fn admit(self: &Arc<Self>) -> Option<ConnectionSlot> {
        let Ok(of_all) = Arc::clone(&self.all).try_acquire_owned() else {
            self.limits.limited_by.into_iter().for_each(shortage::note);
            self.rejected.inc();
            return None;
        };
        self.gauge.inc();
        Some(ConnectionSlot {
            connections: Arc::clone(self),
            _of_all: of_all,
            full_size: Arc::clone(&self.full_size).try_acquire_owned().ok(),
            of_holders: Vec::new(),
        })
    }

    /// Completes when a connection that has just become idle should be closed, because nearly all
    /// slots are in use.
    pub(super) async fn crowded(&self) {
        loop {
            sleep(IDLE_CHECK).await;
            if self.all.available_permits() <= self.limits.open / 8 {
                return;
            }
        }
    }
}

impl ConnectionSlot {
    pub(super) fn is_lean(&self) -> bool {
        self.full_size.is_none()
    }

    /// Also counts the connection against its client's address. Returns `None` if that address is
    /// at its limit.
    pub(super) fn at(self, address: IpAddr) -> Option<Self> {
        self.held_by(Holder::machine(address))
    }

    /// Also counts the connection against the identity in its certificate. Returns `None` if that
    /// identity is at its limit.
    pub(super) fn identified(self, identity: &Identity) -> Option<Self> {
        match Holder::proven(identity) {
            Some(holder) => self.held_by(holder),
            None => Some(self),
        }
    }

    fn held_by(mut self, holder: Holder) -> Option<Self> {
        // Count this connection's own slot as free.
        let free = self.connections.all.available_permits() + 1;
        let reserved = self.connections.limits.open / RESERVED_PART;
        let limit = free.saturating_sub(reserved).max(free.min(FEW));
        let Some(permit) = self.connections.each.take(holder, limit) else {
            self.connections.rejected.inc();
            return None;
        };
        self.of_holders.push(permit);
        Some(self)
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.connections.gauge.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_gets_half_and_gives_it_back() {
        let connections = Connections::new(
            Port::Client,
            ConnectionLimits::configured(5),
            &ConnectionCounts::default(),
        );
        let admit = |address: &str| connections.admit()?.at(address.parse().unwrap());
        let own = ["::ffff:192.0.2.7", "192.0.2.7", "192.0.2.7"].map(admit);
        assert!(own.iter().all(Option::is_some) && admit("192.0.2.7").is_none());
        let other = ["2001:db8::1", "2001:db8::2", "2001:db8:2::1"].map(admit);
        assert_eq!(other.each_ref().map(Option::is_some), [true, false, true]);
        assert!(admit("2001:db8:1::1").is_none(), "all are taken");
        assert_eq!(
            (connections.gauge.get(), connections.rejected.get()),
            (5, 3)
        );
        drop(own);
        assert!(admit("192.0.2.7").is_some());
        drop(other);
        assert_eq!(connections.gauge.get(), 0);
    }

    #[test]
    fn the_scarcest_resource_sets_the_limit_and_spare_memory_buys_full_buffers() {
        for (memory_mib, files, open, full_size, limited_by) in [
            (4_096, 100_000, 8_192, 4_949, None),
            (4_096, 384, 384, 5_437, Some(Resource::OpenFiles)),
            (36, 384_000, 576, 12, Some(Resource::Memory)),
        ] {
            let expected = ConnectionLimits {
                open,
                full_size,
                limited_by,
            };
            assert_eq!(
                ConnectionLimits::within(8_192, memory_mib << 20, files),
                expected
            );
        }
    }

    #[test]
    fn one_certificate_gets_half_from_any_addresses() {
        let connections = Connections::new(
            Port::Client,
            ConnectionLimits::configured(4),
            &ConnectionCounts::default(),
        );
        let identity = Identity::Certificate(Arc::default());
        let admit = |host| {
            connections
                .admit()?
                .at([192, 0, 2, host].into())?
                .identified(&identity)
        };
        assert_eq!(
            [1, 2, 3].map(admit).map(|slot| slot.is_some()),
            [true, true, false]
        );
    }
}
