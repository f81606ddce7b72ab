//! Keeps builds away from a node that a test is about to stop, like draining it at a load balancer.
//!
//! A build fails if its node is killed, and that is no fault of the cluster. A test therefore
//! closes a node's gate before it stops the node. Closing waits until no client uses the node, and
//! new clients go to the other nodes.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use parking_lot::{Condvar, Mutex};

/// Interval at which a waiting client checks if it should give up.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Tracks which nodes clients may use, by the URL of their client port.
#[derive(Default)]
pub struct Gate {
    // This blocking mutex is held only for map operations.
    nodes: Mutex<BTreeMap<String, Entry>>,
    changed: Condvar,
}

#[derive(Default)]
struct Entry {
    is_open: bool,
    users: usize,
}

/// Permission to use a node, which is released on drop.
pub struct Pass {
    gate: Arc<Gate>,
    /// The node's URL.
    pub url: String,
}

impl Gate {
    /// Returns a gate on which all of these nodes are open.
    pub fn new(urls: impl IntoIterator<Item = String>) -> Arc<Gate> {
        let gate = Gate::default();
        for url in urls {
            gate.open(&url);
        }
        Arc::new(gate)
    }

    /// Lets clients use a node.
    pub fn open(&self, url: &str) {
        self.nodes.lock().entry(url.to_owned()).or_default().is_open = true;
        self.changed.notify_all();
    }

    /// Closes a node to new clients, and waits until its current clients have finished.
    pub fn close(&self, url: &str, timeout: Duration) -> Result<()> {
        let end = Instant::now() + timeout;
        let mut nodes = self.nodes.lock();
        if let Some(entry) = nodes.get_mut(url) {
            entry.is_open = false;
        }
        while nodes.get(url).is_some_and(|entry| entry.users > 0) {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                bail!("{url} was in use for {} s", timeout.as_secs());
            }
            self.changed.wait_for(&mut nodes, left);
        }
        Ok(())
    }

    /// Returns the URLs of the open nodes.
    pub fn urls(&self) -> Vec<String> {
        let nodes = self.nodes.lock();
        let open = nodes.iter().filter(|(_, entry)| entry.is_open);
        open.map(|(url, _)| url.clone()).collect()
    }

    /// Waits for an open node, and returns permission to use it. `turn` selects the node
    /// round-robin. Returns `None` as soon as `ended` returns `true`.
    pub fn enter(self: &Arc<Gate>, turn: usize, ended: impl Fn() -> bool) -> Option<Pass> {
        let mut nodes = self.nodes.lock();
        loop {
            if ended() {
                return None;
            }
            let mut open: Vec<_> = nodes.iter_mut().filter(|(_, one)| one.is_open).collect();
            if !open.is_empty() {
                let (url, entry) = open.swap_remove(turn % open.len());
                entry.users += 1;
                let url = url.clone();
                return Some(Pass {
                    gate: self.clone(),
                    url,
                });
            }
            self.changed.wait_for(&mut nodes, POLL_INTERVAL);
        }
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        if let Some(entry) = self.gate.nodes.lock().get_mut(&self.url) {
            entry.users = entry.users.saturating_sub(1);
        }
        self.gate.changed.notify_all();
    }
}
