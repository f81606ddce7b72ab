//! Chooses a node when a name has several IP addresses.
//!
//! The first address to accept a TCP connection is not always usable. Its node may be frozen, have
//! no certificate or quorum, or not yet have `listen.public_admin`. So complete connection
//! attempts, including a health check, race against each other.

use std::{net::SocketAddr, time::Duration};

use http::Method;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::sleep};
use weir_net::dial::race;

use super::{Connection, Port, Target, dial::DialError, request_page};

/// How long to wait for a better node once one has responded.
const PREFERENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// The address that was last chosen. It is tried first, so that the calls of one command stay on
/// one node while that node works.
static LAST_CHOICE: Mutex<Option<SocketAddr>> = Mutex::new(None);

/// How well a node can serve an admin command. Earlier fields take priority in comparisons.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Fitness {
    accepts_caller: bool,
    has_quorum: bool,
    serves_operators: bool,
}

const FIT: Fitness = Fitness {
    accepts_caller: true,
    has_quorum: true,
    serves_operators: true,
};

pub(super) async fn connect(target: &Target) -> Result<Connection, DialError> {
    let mut sockets = target.resolve().await?;
    if sockets.len() < 2 {
        return target.open().await;
    }
    let last = *LAST_CHOICE.lock();
    sockets.sort_by_key(|socket| Some(*socket) != last);
    let (chosen, connection) = choose(target, &sockets).await?;
    *LAST_CHOICE.lock() = Some(chosen);
    if target.port == Port::Admin {
        return Ok(connection);
    }
    // Cache requests are retried, so their connection may move to another node.
    sockets.sort_by_key(|socket| *socket != chosen);
    Target {
        sockets,
        ..target.clone()
    }
    .open()
    .await
}

async fn choose(
    target: &Target,
    sockets: &[SocketAddr],
) -> Result<(SocketAddr, Connection), DialError> {
    let nodes = &Mutex::new(Vec::new());
    let errors = &Mutex::new(Vec::new());
    let responded = &Notify::new();
    let attempt = |socket| async move {
        let opened = target.at(socket).open().await;
        let connection = opened.map_err(|error| errors.lock().push(error))?;
        let fitness = match target.port {
            Port::Admin => fitness(&connection).await,
            Port::Client => FIT,
        };
        nodes.lock().push((fitness, socket, connection));
        responded.notify_one();
        (fitness == FIT).then_some(()).ok_or(())
    };
    let timeout = async {
        responded.notified().await;
        sleep(PREFERENCE_TIMEOUT).await;
    };
    tokio::select! {
        _ = race(sockets, attempt) => {}
        () = timeout => {}
    }
    // Reversed, so that the first to respond wins among equals.
    let best = nodes.lock().drain(..).rev().max_by_key(|node| node.0);
    best.map(|(_, socket, connection)| (socket, connection))
        .ok_or_else(|| {
            let clearest = errors.lock().drain(..).min_by_key(DialError::is_outage);
            clearest.unwrap_or(DialError::Silent)
        })
}

async fn fitness(connection: &Connection) -> Fitness {
    let status = |path| async move {
        let page = request_page(connection, Method::HEAD, path).await;
        page.ok().map(|(status, _)| status.as_u16())
    };
    let (metrics, quorum) = tokio::join!(status("/metrics"), status("/readyz/quorum"));
    Fitness {
        accepts_caller: metrics == Some(200),
        has_quorum: quorum == Some(200),
        serves_operators: matches!(metrics, Some(200 | 401 | 403)),
    }
}
