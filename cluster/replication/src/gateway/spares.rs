//! Spare owners: those that a lookup does not need if the others respond and agree.
//!
//! A lookup first asks only the nearest owners that can decide it. It asks the spares too if one of
//! those fails, if their responses decide nothing, or after [`SPARE_DELAY`].
//!
//! The copy on a spare needs its lease renewed all the same, or it would be evicted while the blob
//! is in use. Nobody waits for that, so the renewals of many lookups share one call.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use weir_core::{Digest, Error, NodeId, blob::Lease, task::spawn};
use weir_state::placement::{NODE_LIMIT, view::View};

/// Wait for the first owners before the spares are asked too.
pub(crate) const SPARE_DELAY: Duration = Duration::from_millis(10);
/// Longest wait of a renewal for others to the same node.
const RENEWAL_DELAY: Duration = Duration::from_millis(20);
/// Queued renewals that are sent without further waiting.
const RENEWAL_DIGESTS: usize = 2_048;
/// Response time that is recorded for a failed call.
const FAILED: Duration = Duration::from_secs(1);
/// A slower response moves a peer's estimate by the difference divided by this.
const RISE_DIVISOR: u32 = 8;

/// Response times of peers, and the renewals that wait for them.
#[derive(Default)]
pub(crate) struct Spares {
    /// Estimates fall at once and rise slowly, so that they reflect distance rather than load.
    /// Both are blocking mutexes: held for map operations only.
    response_times: Mutex<HashMap<NodeId, Duration>>,
    renewals: Mutex<BTreeMap<(NodeId, Lease), Vec<Digest>>>,
}

impl Spares {
    /// Splits nodes into those to ask first and the spares. `is_needed` sees each node once,
    /// nearest first, and returns `false` if those that it accepted before make this one redundant.
    ///
    /// Concurrent lookups choose the same peers, so that their calls coalesce. This node comes
    /// last among the first, so that requests to peers are under way while it searches.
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
            // Among equals, each gateway prefers another peer, and itself above all.
            let turn = node.0.wrapping_sub(me.0);
            (time(node).as_millis(), is_other_zone, turn)
        });
        let prompt = nodes.partition_point(|node| time(node) < SPARE_DELAY);
        drop(times);
        let (mut first, mut spares) = (Vec::new(), Vec::new());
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
            // They would be asked after the delay anyway.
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
            Err(_) => FAILED,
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
            // Forgets nodes that left; the others are measured again.
            times.clear();
        }
        let time = times.entry(node).or_default();
        *time = change(*time);
    }

    /// Renews leases on a spare within [`RENEWAL_DELAY`], by the `send` of this call or of another
    /// for the same node and lease. The response also shows whether a slow spare has recovered.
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
        let full = match queue.len() >= RENEWAL_DIGESTS {
            true => renewals.remove(&key),
            false if has_sender => return,
            false => None,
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
