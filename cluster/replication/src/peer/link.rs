//! Connection pool of one peer, with backoff while the peer is unreachable.
//!
//! Connections are opened on first use, and reopened after they break. After a failed attempt,
//! calls to the peer fail immediately for a short, increasing period, so that a node that is down
//! does not delay its callers.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use rand::RngExt;
use tokio::time::Instant;
use weir_core::{Error, NodeId, entropy};

use super::dial::{Channel, Dial};

/// Number of connections to each peer for bulk transfers. A single one cannot saturate a
/// high-latency link.
const CONNECTIONS: usize = 2;
/// Index of the connection for lookups, which must not queue behind any blob.
const LOOKUP_CONNECTION: usize = CONNECTIONS;
/// Index of the connection for small blobs, which must not queue behind bulk transfers.
const SMALL_BLOBS: usize = LOOKUP_CONNECTION + 1;

/// Initial backoff after a failed connection attempt, during which calls fail immediately. It grows
/// up to `MAX_BACKOFF`, which bounds how long a recovered peer goes unnoticed.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// The pool of connections to one peer.
pub struct Link {
    node: NodeId,
    address: String,
    connections: [tokio::sync::Mutex<Option<Connection>>; SMALL_BLOBS + 1],
    next_bulk: AtomicUsize,
    opened: AtomicUsize,
    // A blocking mutex: held for short synchronous sections.
    failures: Mutex<ConnectBackoff>,
}

/// A connection from a peer's pool.
#[derive(Clone)]
pub struct Connection {
    pub channel: Channel,
    place: usize,
    /// Sequence number among the connections that this pool has opened.
    number: usize,
    /// `true` if the call that uses this connection must not be retried on another, because the
    /// connection was opened for that call or replaced one that broke during it.
    is_last: bool,
}

/// The number of failed connection attempts, and the time at which the next one is allowed.
#[derive(Default)]
struct ConnectBackoff {
    times: u32,
    until: Option<Instant>,
    cause: String,
}

impl Link {
    pub fn new(node: NodeId, address: String) -> Self {
        Self {
            node,
            address,
            connections: Default::default(),
            next_bulk: AtomicUsize::new(0),
            opened: AtomicUsize::new(0),
            failures: Mutex::default(),
        }
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns one of the connections for bulk transfers, in round-robin order.
    pub async fn connection(&self, dial: &Dial) -> Result<Connection, Error> {
        let place = self.next_bulk.fetch_add(1, Ordering::Relaxed) % CONNECTIONS;
        self.connection_at(place, dial).await
    }

    /// Returns the connection for lookups, which never carries blobs.
    pub(crate) async fn for_lookups(&self, dial: &Dial) -> Result<Connection, Error> {
        self.connection_at(LOOKUP_CONNECTION, dial).await
    }

    /// Returns the connection that carries only small blobs.
    pub(crate) async fn for_small_blobs(&self, dial: &Dial) -> Result<Connection, Error> {
        self.connection_at(SMALL_BLOBS, dial).await
    }

    /// Replaces a connection that broke during a call, and may have been dead for some time.
    /// Returns `None` if it was opened for that call or was already a replacement, which means that
    /// the peer is at fault.
    pub(crate) async fn replace_broken(
        &self,
        dial: &Dial,
        broken: &Connection,
    ) -> Option<Result<Connection, Error>> {
        self.forget(broken).await;
        if broken.is_last {
            return None;
        }
        let replacement = self.connection_at(broken.place, dial).await;
        Some(replacement.map(|connection| Connection {
            is_last: true,
            ..connection
        }))
    }

    async fn connection_at(&self, place: usize, dial: &Dial) -> Result<Connection, Error> {
        self.fail_fast()?;
        // Other calls that need this connection wait for the same attempt.
        let mut connection = self.connections[place].lock().await;
        if let Some(connection) = &*connection {
            return Ok(connection.clone());
        }
        self.fail_fast()?;
        let cause = match dial(self.address.clone()).await {
            Ok(channel) => {
                *self.failures.lock() = ConnectBackoff::default();
                let opened = Connection {
                    channel,
                    place,
                    number: self.opened.fetch_add(1, Ordering::Relaxed),
                    is_last: false,
                };
                *connection = Some(opened.clone());
                return Ok(Connection {
                    is_last: true,
                    ..opened
                });
            }
            Err(cause) => cause,
        };
        let cause = format!("{}: {cause}", self.address);
        self.record_failure(&cause);
        Err(self.unreachable(cause))
    }

    /// Removes a broken connection from the pool, unless it has already been replaced.
    pub async fn forget(&self, broken: &Connection) {
        let mut connection = self.connections[broken.place].lock().await;
        if connection
            .as_ref()
            .is_some_and(|known| known.number == broken.number)
        {
            *connection = None;
        }
    }

    /// Removes a connection that leads to the wrong node. The next call resolves the name again,
    /// after the same backoff as for a dead peer.
    pub async fn misdirected(&self, connection: &Connection, cause: &str) {
        self.forget(connection).await;
        self.record_failure(&format!("{}: {cause}", self.address));
    }

    /// Lets the next call connect immediately, because the peer has shown that it is running.
    pub fn end_backoff(&self) {
        self.failures.lock().until = None;
    }

    fn fail_fast(&self) -> Result<(), Error> {
        let failures = self.failures.lock();
        match failures.until {
            Some(until) if Instant::now() < until => Err(self.unreachable(failures.cause.clone())),
            _ => Ok(()),
        }
    }

    fn record_failure(&self, cause: &str) {
        let mut failures = self.failures.lock();
        let growth = 1 << failures.times.min(8);
        let max_delay = (MIN_BACKOFF * growth).min(MAX_BACKOFF);
        // Add jitter, so that the nodes of a cluster do not all reconnect at the same moment.
        let backoff = max_delay.mul_f64(entropy::rng().random_range(0.5..1.0));
        failures.times = failures.times.saturating_add(1);
        failures.until = Some(Instant::now() + backoff);
        cause.clone_into(&mut failures.cause);
    }

    fn unreachable(&self, cause: String) -> Error {
        Error::Unreachable {
            node: self.node,
            cause,
        }
    }
}
