//! Chooses a node of the server, and another when that one fails.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use anyhow::anyhow;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use weir_core::task::spawn;
use weir_net::{dial::race, retry::Backoff};

use super::{Server, connection::Connection, lane::Lane, watched::Watch};
use crate::Host;

/// Timeout for connecting to any node.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum pause between two attempts to connect.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Time without requests after which the connections are closed, because a NAT gateway may drop
/// them silently. Attempts to connect end after the same time.
const IDLE_TIME: Duration = Duration::from_secs(120);

/// Minimum age of a session that is left because its node is unavailable. If all nodes are, each
/// request would otherwise open new connections.
const MIN_STAY: Duration = Duration::from_secs(5);

/// The connections to one node.
pub(super) struct Session {
    connections: [Arc<Connection>; 2],
    node: Option<SocketAddr>,
    has_alternatives: bool,
    opened_at: Instant,
    /// Cancelled when new requests should use other connections. Running calls continue.
    ended: CancellationToken,
}

impl Session {
    pub(super) fn connection(&self, lane: Lane) -> &Arc<Connection> {
        &self.connections[lane as usize]
    }

    /// Ends this session if there is another node to try. Returns `true` if it has ended.
    pub(super) fn leave_for_another_node(&self) -> bool {
        if self.has_alternatives && self.opened_at.elapsed() >= MIN_STAY {
            self.ended.cancel();
        }
        self.ended.is_cancelled()
    }
}

#[derive(Clone)]
enum State {
    Idle,
    Connecting,
    Connected(Arc<Session>),
    /// The last attempt has failed for this reason, and further ones run in the background.
    Down(String),
}

pub(super) struct Dialer {
    server: Arc<dyn Server>,
    host: Arc<dyn Host>,
    bytes: Arc<AtomicU64>,
    state: watch::Sender<State>,
    /// The time of the last request. The blocking mutex is held only to copy it.
    used_at: Mutex<Instant>,
}

impl Dialer {
    pub(super) fn new(
        server: Arc<dyn Server>,
        host: Arc<dyn Host>,
        bytes: Arc<AtomicU64>,
    ) -> Arc<Self> {
        Arc::new(Self {
            server,
            host,
            bytes,
            state: watch::Sender::new(State::Idle),
            used_at: Mutex::new(Instant::now()),
        })
    }

    /// Returns the current session. Fails at once while the server is known to be down.
    pub(super) async fn session(self: &Arc<Self>) -> Result<Arc<Session>, Status> {
        *self.used_at.lock() = Instant::now();
        let mut states = self.state.subscribe();
        loop {
            let state = states.borrow_and_update().clone();
            match state {
                State::Connected(session) if !session.ended.is_cancelled() => return Ok(session),
                State::Down(reason) => return Err(Status::unavailable(reason)),
                State::Idle => self.wake(),
                State::Connecting | State::Connected(_) => {}
            }
            // The sender is a field of `self`, so this cannot fail.
            let _ = states.changed().await;
        }
    }

    fn wake(self: &Arc<Self>) {
        self.state.send_if_modified(|state| {
            let is_idle = matches!(state, State::Idle);
            if is_idle {
                *state = State::Connecting;
                spawn(Arc::clone(self).stay_connected());
            }
            is_idle
        });
    }

    async fn stay_connected(self: Arc<Self>) {
        let sessions = async {
            let mut last_node = None;
            loop {
                let session = self.connect(last_node).await;
                self.state
                    .send_replace(State::Connected(Arc::clone(&session)));
                session.ended.cancelled().await;
                self.state.send_replace(State::Connecting);
                last_node = session.node;
                // A node that closes each connection at once must not cause a busy loop.
                sleep(Backoff::FIRST.saturating_sub(session.opened_at.elapsed())).await;
            }
        };
        let idle = async {
            while let Some(rest) = { IDLE_TIME.checked_sub(self.used_at().elapsed()) } {
                sleep(rest + Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            () = sessions => {}
            () = idle => {}
        }
        self.state.send_replace(State::Idle);
    }

    fn used_at(&self) -> Instant {
        *self.used_at.lock()
    }

    /// Tries to connect until that succeeds.
    async fn connect(&self, last_node: Option<SocketAddr>) -> Arc<Session> {
        let mut backoff = Backoff::up_to(MAX_PAUSE);
        loop {
            let silence = |_| Err(anyhow!("no response within {DIAL_TIMEOUT:?}"));
            let attempt = timeout(DIAL_TIMEOUT, self.choose(last_node)).await;
            let reason = match attempt.unwrap_or_else(silence) {
                Ok(session) => return Arc::new(session),
                Err(error) => format!("the proxy cannot reach the cache: {error:#}"),
            };
            let before = self.state.send_replace(State::Down(reason.clone()));
            if !matches!(before, State::Down(_)) {
                self.host.warn(&reason);
            }
            sleep(backoff.next_pause()).await;
        }
    }

    /// Opens a session with the first node that responds. The node of the last one is tried last.
    async fn choose(&self, last_node: Option<SocketAddr>) -> anyhow::Result<Session> {
        let mut nodes = self.server.resolve().await?;
        nodes.sort_by_key(|node| Some(*node) == last_node);
        match nodes.len() {
            0 => self.open(None, false).await,
            count => race(&nodes, |node| self.open(Some(node), count > 1)).await,
        }
    }

    async fn open(
        &self,
        node: Option<SocketAddr>,
        has_alternatives: bool,
    ) -> anyhow::Result<Session> {
        // If one connection is silent, so is the node, and the other need not find that out too.
        let broken = CancellationToken::new();
        let ended = broken.child_token();
        let connect = async |lane| {
            let watch = Watch {
                bytes: Arc::clone(&self.bytes),
                has_sign_of_life: Arc::default(),
                broken: broken.clone(),
                closed: ended.clone(),
            };
            let opened = self.server.connect(node).await?;
            Connection::start(opened, Arc::clone(&self.server), lane, watch).await
        };
        let (lookups, transfers) =
            tokio::try_join!(connect(Lane::Lookups), connect(Lane::Transfers))?;
        let probed = Arc::clone(&lookups).probe().await;
        probed.map_err(|status| anyhow!("{}", status.message()))?;
        Ok(Session {
            connections: [lookups, transfers],
            node,
            has_alternatives,
            opened_at: Instant::now(),
            ended,
        })
    }
}
