//! Cluster-wide `presence`, which determines the blobs that are certainly lost (guarantee P7).
//!
//! A blob is lost only if every node that may hold it has reported it missing.
//!
//! Copies may move during the search, but only towards the owners: an owner fetches a blob, and
//! other nodes drop it once all owners hold it. So the other nodes are queried first and the owners
//! last. The tempting alternative, querying all nodes concurrently, misses a copy that moves from a
//! node that responds late to one that has already responded.
//!
//! Each node responds only at the epoch of the request, since another epoch moves copies to other
//! owners. A stale epoch is not retried: the blob is indeterminate until the next sweep.

use std::collections::{BTreeSet, HashMap, HashSet};

use futures::{StreamExt, stream};
use weir_core::{Digest, Error, NodeId, blob::Presence};
use weir_metadata::placement::view::View;

use super::{
    GatewayState,
    fan_out::{CONCURRENT_NODES, by_node, other_holders, owners},
};
use crate::peer::EpochFenced;

pub(super) async fn presence(gateway: &GatewayState, blobs: BTreeSet<Digest>) -> Presence {
    let view = gateway.view();
    let blobs = blobs.into_iter().filter(|blob| !blob.is_empty_blob());
    // Without owners, no node could show that a blob is lost.
    let blobs = blobs.filter(|blob| view.live_owners(*blob).next().is_some());
    let mut search = Search {
        gateway,
        view: &view,
        missing: blobs.collect(),
        idle: HashMap::new(),
        unresponsive: BTreeSet::new(),
    };
    // The owners have nearly all blobs, and those need no further round.
    search.query(owners).await;
    search.query(other_holders).await;
    search.query(owners).await;
    // A durable blob is on at least W nodes, so it was found if fewer than W failed to respond.
    let write_quorum = gateway.view().state().settings.write_quorum as usize;
    Presence {
        lost: search.missing.into_iter().collect(),
        idle: search.idle,
        may_hide_blobs: search.unresponsive.len() >= write_quorum,
    }
}

/// A search for at least one copy of each of some blobs, using a single view.
struct Search<'a> {
    gateway: &'a GatewayState,
    view: &'a View,
    /// Blobs that every node queried so far has reported missing.
    missing: Vec<Digest>,
    idle: HashMap<Digest, u32>,
    unresponsive: BTreeSet<NodeId>,
}

impl Search<'_> {
    /// Queries more nodes for the blobs that are still missing.
    async fn query(&mut self, recipients: fn(&View, Digest) -> Vec<NodeId>) {
        let gateway = self.gateway;
        let view = self.view;
        let requests = by_node(&self.missing, |blob| recipients(view, blob));
        let calls = requests.into_iter().map(|(node, blobs)| async move {
            let response = idle_on(gateway, view, node, &blobs).await;
            (node, blobs, response)
        });
        let mut responses = stream::iter(calls).buffer_unordered(CONCURRENT_NODES);
        let mut indeterminate = HashSet::new();
        while let Some((node, blobs, response)) = responses.next().await {
            let idle = response.unwrap_or_else(|error| {
                tracing::debug!(%node, %error, "a node did not report its missing blobs");
                self.unresponsive.insert(node);
                indeterminate.extend(blobs.iter().copied());
                Vec::new()
            });
            for (blob, idle) in blobs.into_iter().zip(idle) {
                if let Some(seconds) = idle {
                    let min_idle = self.idle.entry(blob).or_insert(seconds);
                    *min_idle = seconds.min(*min_idle);
                }
            }
        }
        self.missing
            .retain(|blob| !self.idle.contains_key(blob) && !indeterminate.contains(blob));
    }
}

/// Queries a node for the seconds since each blob was last used, at the epoch of `view`.
pub(super) async fn idle_on(
    gateway: &GatewayState,
    view: &View,
    node: NodeId,
    blobs: &[Digest],
) -> Result<Vec<Option<u32>>, Error> {
    if node != gateway.me {
        return gateway.peers.idle(node, view.epoch(), blobs).await;
    }
    let own = EpochFenced::new(node, &gateway.local, &gateway.view, view.epoch());
    own.idle(blobs).await
}
