//! Spare owners: those that a lookup does not need if the others respond and agree.
//!
//! A lookup first queries only the nearest owners that can decide it. It also queries the spares if
//! one of those fails, if their responses are inconclusive, or after [`SPARE_DELAY`].
//!
//! The lease on a spare's copy must still be renewed, or the copy would be evicted while the blob
//! is in use. No caller waits for that, so the renewals of many lookups are batched into one call.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use weir_core::{Digest, Error, NodeId, blob::Lease, task::spawn};
use weir_metadata::placement::{NODE_LIMIT, view::View};

/// How long a lookup waits for the first owners before it also queries the spares.
pub(crate) const SPARE_DELAY: Duration = Duration::from_millis(10);
/// Maximum time that a lease renewal waits to be batched with others for the same node.
const RENEWAL_DELAY: Duration = Duration::from_millis(20);
/// Number of queued lease renewals at which they are sent immediately.
const RENEWAL_DIGESTS: usize = 2_048;
/// The response time that is recorded for a failed call.
const FAILED_RESPONSE_TIME: Duration = Duration::from_secs(1);
/// A response that is slower than a peer's estimate raises it by the difference divided by this
/// number.
const RISE_DIVISOR: u32 = 8;

/// The estimated response times of peers, and the lease renewals queued for them.
#[derive(Default)]
pub(crate) struct Spares {
    /// Each peer's estimated response time. Estimates fall immediately and rise slowly, so that
    /// they reflect distance rather than load. This and `renewals` are blocking mutexes, held only
    /// for map operations.
    response_times: Mutex<HashMap<NodeId, Duration>>,
    renewals: Mutex<BTreeMap<(NodeId, Lease), Vec<Digest>>>,
}

impl Spares {
    /// Splits nodes into those to query first and the spares. `is_needed` is called once for each
    /// node, nearest first, and returns `false` if the nodes that it has already accepted make this
    /// one redundant.
    ///
    /// Concurrent lookups choose the same peers, so that their calls are coalesced. This node comes
    /// last in the first group, so that the requests to peers are already in flight during the
    /// local search.
    pub(crate) fn split(
        &self,
        view: &View,
        mut nodes: Vec<NodeId>,
        mut is_needed: impl FnMut(NodeId) -> bool,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let me = view.me();
        if nodes.len() < 2 {
            return (nodes, Vec::new());
        }
        let times = self.response_times.lock();
        let time = |node: &NodeId| times.get(node).copied().unwrap_or_default();
        let own_zone = view.zone_number(me);
        nodes.sort_by_key(|node| {
            let is_other_zone = view.zone_number(*node) != own_zone;
            // Break ties so that each gateway prefers itself, and then a different peer than the
            // other gateways do.
            let tie_breaker = node.0.wrapping_sub(me.0);
            (time(node).as_millis(), is_other_zone, tie_breaker)
        });
        let prompt = nodes.partition_point(|node| time(node) < SPARE_DELAY);
        drop(times);
        let mut first = Vec::new();
        let mut spares = Vec::new();
        let mut is_slow = false;
        for (rank, node) in nodes.into_iter().enumerate() {
            if is_needed(node) {
                is_slow |= rank >= prompt;
                first.push(node);
            } else {
                spares.push(node);
            }
        }
        if is_slow {
            // The spares would be queried after the delay anyway.
            first.append(&mut spares);
        }
        first.reverse();
        (first, spares)
    }

    /// Runs a lookup on a peer, and records its response time.
    pub(crate) async fn timed<T>(
        &self,
        node: NodeId,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let started = Instant::now();
        let outcome = call.await;
        let took = started.elapsed();
        self.update(node, |time| match &outcome {
            Err(_) => FAILED_RESPONSE_TIME,
            Ok(_) if took < time || time.is_zero() => took,
            Ok(_) => time + (took - time) / RISE_DIVISOR,
        });
        outcome
    }

    /// Records that a peer has not responded within [`SPARE_DELAY`].
    pub(crate) fn note_late(&self, node: NodeId) {
        self.update(node, |time| time.max(SPARE_DELAY));
    }

    fn update(&self, node: NodeId, change: impl FnOnce(Duration) -> Duration) {
        let mut times = self.response_times.lock();
        if times.len() >= NODE_LIMIT && !times.contains_key(&node) {
            // Clear the map, so that departed nodes do not accumulate. The others are measured
            // again.
            times.clear();
        }
        let time = times.entry(node).or_default();
        *time = change(*time);
    }

    /// Renews leases on a spare within [`RENEWAL_DELAY`]. Renewals for the same node and lease are
    /// batched, and sent with the `send` of one of their callers. The response also shows whether a
    /// slow spare has recovered.
    pub(crate) fn renew_later<F>(
        self: &Arc<Self>,
        node: NodeId,
        lease: Lease,
        digests: impl IntoIterator<Item = Digest>,
        send: impl FnOnce(Vec<Digest>) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<Vec<u32>, Error>> + Send,
    {
        let key = (node, lease);
        let mut renewals = self.renewals.lock();
        let queue = renewals.entry(key).or_default();
        let has_sender = !queue.is_empty();
        queue.extend(digests);
        let full = if queue.len() >= RENEWAL_DIGESTS {
            renewals.remove(&key)
        } else if has_sender {
            return;
        } else {
            None
        };
        drop(renewals);
        let this = Arc::clone(self);
        spawn(async move {
            let mut due = full;
            if due.is_none() {
                sleep(RENEWAL_DELAY).await;
                due = this.renewals.lock().remove(&key);
            }
            if let Some(digests) = due
                && let Err(error) = this.timed(node, send(digests)).await
            {
                tracing::debug!(%node, %error, "leases were not renewed");
            }
        });
    }
}
