//! Latency of each peer, to read from the fastest and to notice silence early.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::NodeId;
use weir_state::placement::view::View;

use super::read_order::Distance;

/// Longest wait for the first byte before the next candidate is asked as well.
const HEDGE_DELAY_SAME_ZONE: Duration = Duration::from_millis(200);
const HEDGE_DELAY_OTHER_ZONE: Duration = Duration::from_millis(500);
/// Shortest such wait: below it a busy scheduler looks like silence.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(50);
/// Multiple of the usual latency that counts as silence.
const HEDGE_DELAY_FACTOR: u32 = 8;
/// Time for which a peer that failed is asked last. Peers themselves fail fast
/// while they know of a rejection; this spares them even the question.
const FAILURE_MEMORY: Duration = Duration::from_secs(5);
/// Peers remembered; above it everything is forgotten and learned again.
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
    /// Records the time that a peer took for its first byte.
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

    /// Records that a peer failed a call for a reason of its own.
    pub(super) fn failed(&self, node: NodeId) {
        self.nodes.lock().entry(node).or_default().failed_at = Some(Instant::now());
    }

    /// Distance of a node, to sort candidates for a read by.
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

    /// Wait for a node's first byte before another one is asked as well.
    pub(super) fn patience(&self, view: &View, node: NodeId) -> Duration {
        let distance = self.distance(view, node);
        let most = if distance.other_zone {
            HEDGE_DELAY_OTHER_ZONE
        } else {
            HEDGE_DELAY_SAME_ZONE
        };
        if distance.latency.is_zero() {
            return most;
        }
        (distance.latency * HEDGE_DELAY_FACTOR).clamp(MIN_HEDGE_DELAY, most)
    }
}
