//! Tracks each peer's latency, in order to read from the fastest and to hedge early.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::NodeId;
use weir_metadata::placement::view::View;

use super::read_order::Distance;

/// Maximum wait for the first byte from a node in the same zone before the next candidate is also
/// queried.
const HEDGE_DELAY_SAME_ZONE: Duration = Duration::from_millis(200);
const HEDGE_DELAY_OTHER_ZONE: Duration = Duration::from_millis(500);
/// Minimum hedge delay. Below this, a busy scheduler would look like an unresponsive peer.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(50);
/// The hedge delay as a multiple of the peer's smoothed latency.
const HEDGE_DELAY_FACTOR: u32 = 8;
/// How long a peer is queried last after it has failed. Calls to a peer already fail fast while it
/// is known to reject connections; this avoids even making them.
const FAILURE_MEMORY: Duration = Duration::from_secs(5);
/// Maximum number of tracked peers. When it is exceeded, all measurements are discarded.
const NODES_LIMIT: usize = 4_096;

/// Latencies and recent failures of all peers.
#[derive(Default)]
pub(super) struct Latencies {
    // A blocking mutex: held for map operations only, never across an await.
    nodes: Mutex<HashMap<NodeId, PeerLatency>>,
}

#[derive(Clone, Copy, Default)]
struct PeerLatency {
    smoothed: Duration,
    failed_at: Option<Instant>,
}

impl Latencies {
    /// Records a peer's time to first byte, and clears its failure.
    pub(super) fn observe(&self, node: NodeId, took: Duration) {
        let mut nodes = self.nodes.lock();
        if nodes.len() >= NODES_LIMIT && !nodes.contains_key(&node) {
            nodes.clear();
        }
        let peer = nodes.entry(node).or_default();
        peer.failed_at = None;
        peer.smoothed = if peer.smoothed.is_zero() {
            took
        } else {
            (peer.smoothed * 7 + took) / 8
        };
    }

    /// Records that a call failed because of the peer, rather than because of the request.
    pub(super) fn failed(&self, node: NodeId) {
        self.nodes.lock().entry(node).or_default().failed_at = Some(Instant::now());
    }

    /// Returns the key by which `node` is sorted among the candidates for a read.
    pub(super) fn distance(&self, view: &View, node: NodeId) -> Distance {
        let peer = self.nodes.lock().get(&node).copied().unwrap_or_default();
        Distance {
            remote: node != view.me(),
            recently_failed: peer
                .failed_at
                .is_some_and(|failed_at| failed_at.elapsed() < FAILURE_MEMORY),
            other_zone: view.zone(node) != view.zone(view.me()),
            latency: peer.smoothed,
        }
    }

    /// Returns how long to wait for the first byte from `node` before also querying another node.
    pub(super) fn hedge_delay(&self, view: &View, node: NodeId) -> Duration {
        let distance = self.distance(view, node);
        let max_delay = if distance.other_zone {
            HEDGE_DELAY_OTHER_ZONE
        } else {
            HEDGE_DELAY_SAME_ZONE
        };
        if distance.latency.is_zero() {
            return max_delay;
        }
        (distance.latency * HEDGE_DELAY_FACTOR).clamp(MIN_HEDGE_DELAY, max_delay)
    }
}
