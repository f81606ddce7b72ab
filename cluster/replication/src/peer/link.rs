//! Connection pool of one peer, with backoff while the peer is unreachable.
//!
//! Connections are opened when first needed, and again after one broke. Calls to a
//! peer that could not be reached fail fast for a short, growing time, so that a
//! node that is down costs its callers nothing.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use rand::Rng;
use tokio::time::Instant;
use weir_core::{Error, NodeId, entropy};

use super::dial::{Channel, Dial};

/// Connections to each peer for bulk transfers: one does not fill a long link.
const CONNECTIONS: usize = 2;
/// Index of one more connection, for questions, which must not queue behind any blob.
const LOOKUP_CONNECTION: usize = CONNECTIONS;
/// Index of the connection for small blobs, which must not queue behind bulk transfers.
const SMALL_BLOBS: usize = LOOKUP_CONNECTION + 1;

/// Backoff after a failed connection, at first and at most: until it is over, calls
/// fail at once. The most bounds how long a peer that is back goes unnoticed.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// The connections to one peer.
pub struct Link {
    node: NodeId,
    address: String,
    connections: [tokio::sync::Mutex<Option<Connection>>; SMALL_BLOBS + 1],
    turn: AtomicUsize,
    opened: AtomicUsize,
    // A blocking mutex: held for short synchronous sections.
    refusal: Mutex<ConnectBackoff>,
}

/// A connection out of the pool.
#[derive(Clone)]
pub struct Connection {
    pub channel: Channel,
    place: usize,
    /// Number among the connections that this pool has opened.
    number: usize,
    /// `true` if the call that got it gets no other: it was opened for that call,
    /// or replaced one that broke under it.
    is_last: bool,
}

/// Failed attempts to connect, and when the next one is allowed.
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
            turn: AtomicUsize::new(0),
            opened: AtomicUsize::new(0),
            refusal: Mutex::default(),
        }
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns a connection for bulk transfers, in turn.
    pub async fn connection(&self, dial: &Dial) -> Result<Connection, Error> {
        let place = self.turn.fetch_add(1, Ordering::Relaxed) % CONNECTIONS;
        self.connection_at(place, dial).await
    }

    /// Returns the connection that never carries blobs.
    pub(crate) async fn for_lookups(&self, dial: &Dial) -> Result<Connection, Error> {
        self.connection_at(LOOKUP_CONNECTION, dial).await
    }

    /// Returns the connection that carries only small blobs.
    pub(crate) async fn for_small_blobs(&self, dial: &Dial) -> Result<Connection, Error> {
        self.connection_at(SMALL_BLOBS, dial).await
    }

    /// Replaces a connection that broke under a call and may have been dead for
    /// long. None if it was opened for that call, or had replaced another: then the
    /// peer is at fault.
    pub(crate) async fn another(
        &self,
        dial: &Dial,
        broken: &Connection,
    ) -> Option<Result<Connection, Error>> {
        self.forget(broken).await;
        if broken.is_last {
            return None;
        }
        let another = self.connection_at(broken.place, dial).await;
        Some(another.map(|connection| Connection {
            is_last: true,
            ..connection
        }))
    }

    async fn connection_at(&self, place: usize, dial: &Dial) -> Result<Connection, Error> {
        self.fail_fast()?;
        // Whoever else needs this connection waits for the same attempt.
        let mut connection = self.connections[place].lock().await;
        if let Some(connection) = &*connection {
            return Ok(connection.clone());
        }
        self.fail_fast()?;
        let cause = match dial(self.address.clone()).await {
            Ok(channel) => {
                *self.refusal.lock() = ConnectBackoff::default();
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
        self.refused(&cause);
        Err(self.unreachable(cause))
    }

    /// Forgets a connection that broke, if nobody has yet.
    pub async fn forget(&self, broken: &Connection) {
        let mut connection = self.connections[broken.place].lock().await;
        if connection
            .as_ref()
            .is_some_and(|known| known.number == broken.number)
        {
            *connection = None;
        }
    }

    /// Forgets a connection that leads to another node than was meant: the next
    /// call looks the name up again, after the pause that a dead peer gets.
    pub async fn misdirected(&self, connection: &Connection, cause: &str) {
        self.forget(connection).await;
        self.refused(&format!("{}: {cause}", self.address));
    }

    fn fail_fast(&self) -> Result<(), Error> {
        let refusal = self.refusal.lock();
        match refusal.until {
            Some(until) if Instant::now() < until => Err(self.unreachable(refusal.cause.clone())),
            _ => Ok(()),
        }
    }

    fn refused(&self, cause: &str) {
        let mut refusal = self.refusal.lock();
        let growth = 1 << refusal.times.min(8);
        let most = (MIN_BACKOFF * growth).min(MAX_BACKOFF);
        // Jitter, so that the nodes of a cluster do not all return at once.
        let backoff = most.mul_f64(entropy::rng().random_range(0.5..1.0));
        refusal.times = refusal.times.saturating_add(1);
        refusal.until = Some(Instant::now() + backoff);
        cause.clone_into(&mut refusal.cause);
    }

    fn unreachable(&self, cause: String) -> Error {
        Error::Unreachable {
            node: self.node,
            cause,
        }
    }
}
