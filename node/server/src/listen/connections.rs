//! Limit of the open connections of a port, of which one address or certificate may have half.
//!
//! A connection takes memory and a file before anybody knows whose it is. So one machine that
//! opens them without end cannot keep others out. A trusted HTTP proxy may have all of them, since
//! they are those of many clients.

use std::{net::IpAddr, sync::Arc};

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use weir_auth::access::Identity;

use super::{
    port::Port,
    quota::{Holder, Quota, QuotaPermit},
};

/// Open connections of each port, and those that were rejected. Clones share them.
#[derive(Clone, Debug)]
pub struct ConnectionCounts {
    open: Family<PortLabel, Gauge>,
    refused: Family<PortLabel, Counter>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct PortLabel {
    port: &'static str,
}

/// The connections of one port.
pub(super) struct Connections {
    all: Arc<Semaphore>,
    each: Arc<Quota>,
    gauge: Gauge,
    refused: Counter,
}

/// Counts as an open connection until it is dropped.
pub(super) struct Place {
    connections: Arc<Connections>,
    _of_all: OwnedSemaphorePermit,
    of_holders: Vec<QuotaPermit>,
}

impl Default for ConnectionCounts {
    fn default() -> Self {
        let counts = Self {
            open: Family::default(),
            refused: Family::default(),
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
        (open, self.refused.get_or_create_owned(&label))
    }

    /// Adds the figures to a page.
    pub(crate) fn register(&self, page: &mut Registry) {
        page.register("connections", "Open connections by port", self.open.clone());
        page.register(
            "refused_connections",
            "Connections that were closed immediately, at the limit listen.connections",
            self.refused.clone(),
        );
    }
}

impl Connections {
    pub(super) fn new(port: Port, limit: usize, counts: &ConnectionCounts) -> Arc<Self> {
        let (gauge, refused) = counts.of(port);
        Arc::new(Self {
            all: Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS))),
            each: Quota::new(limit.div_ceil(2)),
            gauge,
            refused,
        })
    }

    /// Counts a new connection; none if it is one too many.
    pub(super) fn admit(self: &Arc<Self>) -> Option<Place> {
        let Ok(of_all) = Arc::clone(&self.all).try_acquire_owned() else {
            self.refused.inc();
            return None;
        };
        self.gauge.inc();
        Some(Place {
            connections: Arc::clone(self),
            _of_all: of_all,
            of_holders: Vec::new(),
        })
    }
}

impl Place {
    /// Counts the connection for the address of its client, too; none if it is one too many.
    pub(super) fn at(self, address: IpAddr) -> Option<Self> {
        self.held_by(Holder::machine(address))
    }

    /// Counts the connection for the identity of its certificate, too; none if it is one too many.
    pub(super) fn identified(self, identity: &Identity) -> Option<Self> {
        match Holder::proven(identity) {
            Some(holder) => self.held_by(holder),
            None => Some(self),
        }
    }

    fn held_by(mut self, holder: Holder) -> Option<Self> {
        let Some(permit) = self.connections.each.take(holder) else {
            self.connections.refused.inc();
            return None;
        };
        self.of_holders.push(permit);
        Some(self)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.connections.gauge.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_gets_half_and_gives_it_back() {
        let connections = Connections::new(Port::Client, 5, &ConnectionCounts::default());
        let admit = |address: &str| connections.admit()?.at(address.parse().unwrap());
        let own = ["::ffff:192.0.2.7", "192.0.2.7", "192.0.2.7"].map(admit);
        assert!(own.iter().all(Option::is_some) && admit("192.0.2.7").is_none());
        let other = ["2001:db8::1", "2001:db8::2"].map(admit);
        assert!(other.iter().all(Option::is_some));
        assert!(admit("2001:db8:1::1").is_none(), "all are taken");
        assert_eq!((connections.gauge.get(), connections.refused.get()), (5, 2));
        drop(own);
        assert!(admit("192.0.2.7").is_some());
        drop(other);
        assert_eq!(connections.gauge.get(), 0);
    }

    #[test]
    fn one_certificate_gets_half_from_any_addresses() {
        let connections = Connections::new(Port::Client, 4, &ConnectionCounts::default());
        let identity = Identity::Certificate(Arc::default());
        let admit = |host| {
            connections
                .admit()?
                .at([192, 0, 2, host].into())?
                .identified(&identity)
        };
        assert_eq!(
            [1, 2, 3].map(admit).map(|place| place.is_some()),
            [true, true, false]
        );
    }
}
