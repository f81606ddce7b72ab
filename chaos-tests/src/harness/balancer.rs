//! A load balancer in front of all nodes, as in a build farm. It distributes connections
//! round-robin over the healthy nodes.
//!
//! The balancer checks the health of each node continuously. When a node does not respond in time,
//! its connections are closed so that their clients reconnect. The balancer neither parses nor
//! retries requests: a request in flight fails, and the client retries it.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::{oneshot, watch},
    time::{sleep, timeout},
};
use weir_proto::reapi::{GetCapabilitiesRequest, capabilities_client::CapabilitiesClient};

use crate::{harness::runtime::single_threaded, workloads::load::Nodes};

/// Interval of the health checks of a node.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout of a health check, with a margin for busy machines.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of a connection to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A running balancer. Dropping it closes the listener and all connections.
pub struct Balancer {
    /// URL for clients.
    pub url: String,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The nodes that pass their health checks. Dropping a node's sender closes its connections. The
/// lock is held only for map operations.
#[derive(Clone, Default)]
struct Serving(Arc<Mutex<BTreeMap<String, watch::Sender<()>>>>);

impl Balancer {
    /// Starts a balancer in the calling thread's network. It follows changes to `nodes`.
    pub fn start(nodes: Nodes) -> Result<Balancer> {
        let runtime = single_threaded()?;
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let url = format!("http://{}", listener.local_addr()?);
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new()
            .name("balancer".into())
            .spawn(move || {
                let serving = Serving::default();
                runtime.block_on(async {
                    tokio::select! {
                        () = watch_all(nodes, serving.clone()) => {}
                        () = accept_all(listener, serving) => {}
                        _ = stopped => {}
                    }
                });
            })?;
        Ok(Balancer {
            url,
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        // This stops the thread, whose runtime closes all connections.
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Checks the health of every node, including nodes that are added later.
async fn watch_all(nodes: Nodes, serving: Serving) {
    let mut checks = BTreeMap::new();
    loop {
        let present: Vec<_> = nodes.present().into_iter().map(|(_, url)| url).collect();
        checks.retain(|url, task: &mut tokio::task::JoinHandle<()>| {
            let stays = present.contains(url);
            if !stays {
                task.abort();
                serving.set(url, false);
            }
            stays
        });
        for url in present {
            checks.entry(url.clone()).or_insert_with(|| {
                let serving = serving.clone();
                tokio::spawn(async move {
                    loop {
                        let response = timeout(CHECK_TIMEOUT, serves(&url)).await;
                        serving.set(&url, response.is_ok_and(|response| response.is_ok()));
                        sleep(CHECK_INTERVAL).await;
                    }
                })
            });
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn serves(url: &str) -> Result<()> {
    // Connect each time, because an existing connection may be half-open.
    let mut client = CapabilitiesClient::connect(url.to_owned()).await?;
    client
        .get_capabilities(GetCapabilitiesRequest::default())
        .await?;
    Ok(())
}

async fn accept_all(listener: TcpListener, serving: Serving) {
    let mut turn = 0_usize;
    loop {
        // The process is briefly out of descriptors, or the client has disconnected.
        let Ok((client, _)) = listener.accept().await else {
            sleep(CHECK_INTERVAL).await;
            continue;
        };
        turn = turn.wrapping_add(1);
        tokio::spawn(forward(client, serving.clone(), turn));
    }
}

/// Forwards one connection until either side closes it or its node becomes unhealthy. Closes it
/// immediately if no node is available.
async fn forward(mut client: TcpStream, serving: Serving, turn: usize) {
    for (address, mut gone) in serving.rotated(turn) {
        let Ok(Ok(mut node)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await else {
            continue;
        };
        tokio::select! {
            _ = copy_bidirectional(&mut client, &mut node) => {}
            _ = gone.changed() => {}
        }
        return;
    }
}

impl Serving {
    fn set(&self, url: &str, is_serving: bool) {
        let mut serving = self.0.lock();
        if is_serving {
            serving.entry(url.to_owned()).or_default();
        } else {
            // Dropping the sender closes the node's connections.
            serving.remove(url);
        }
    }

    /// Returns the healthy nodes, rotated by `turn`.
    fn rotated(&self, turn: usize) -> Vec<(SocketAddr, watch::Receiver<()>)> {
        let serving = self.0.lock();
        let mut all: Vec<_> = serving
            .iter()
            .filter_map(|(url, sender)| Some((address(url).ok()?, sender.subscribe())))
            .collect();
        if !all.is_empty() {
            let first = turn % all.len();
            all.rotate_left(first);
        }
        all
    }
}

fn address(url: &str) -> Result<SocketAddr> {
    let rest = url
        .strip_prefix("http://")
        .context("expected an http:// URL")?;
    Ok(rest.parse()?)
}
