//! Scans the inventories of all nodes for the blobs of one kind, for which there is no index.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use weir_core::{
    Digest, Error, NodeId, Slot,
    blob::{Held, listing},
    types::{error::QuorumError, key::BlobKind},
};
use weir_metadata::placement::view::View;

use super::{GatewayState, Replicated, fan_out::CONCURRENT_NODES};

/// Number of slots listed in one request. That is 1/256 of a node's inventory, or 2 MB if it has
/// ten million blobs.
const PAGE_SLOTS: usize = 64;

impl Replicated {
    /// Lists the blobs of one kind in all namespaces. Does not count as a use of those blobs.
    ///
    /// Fails if enough nodes are unresponsive to hold every copy of a durable blob.
    pub(crate) async fn blobs_of_kind(&self, kind: BlobKind) -> Result<BTreeSet<Digest>, Error> {
        let slots: Vec<_> = Slot::all().collect();
        let mut found = BTreeSet::new();
        let mut failed = BTreeMap::new();
        for page in slots.chunks(PAGE_SLOTS) {
            let view = self.gateway.view();
            // A handoff may move a copy from a node that responds late to one that has responded.
            for _ in 0..view.placements().len() {
                let mut nodes: Vec<_> = view.state().members.keys().copied().collect();
                nodes.retain(|node| view.may_hold(*node) && !failed.contains_key(node));
                let gateway = &*self.gateway;
                let view = &*view;
                let calls = nodes
                    .into_iter()
                    .map(|node| async move { (node, list_on(gateway, view, node, page).await) });
                let mut responses = stream::iter(calls).buffer_unordered(CONCURRENT_NODES);
                while let Some((node, response)) = responses.next().await {
                    match response {
                        Ok(held) => {
                            let blobs = held.into_iter().map(|held| held.digest);
                            found.extend(blobs.filter(|blob| blob.space.kind == kind));
                        }
                        Err(error) => drop(failed.insert(node, error.to_string())),
                    }
                }
            }
            if !failed.is_empty() && failed.len() >= view.write_quorum() {
                let members = view.state().members.len();
                return Err(Error::NoQuorum(QuorumError {
                    doing: "list blobs",
                    needed: (members + 1).saturating_sub(view.write_quorum()),
                    got: members.saturating_sub(failed.len()),
                    causes: failed.into_iter().collect(),
                }));
            }
        }
        Ok(found)
    }
}

async fn list_on(
    gateway: &GatewayState,
    view: &View,
    node: NodeId,
    slots: &[Slot],
) -> Result<Vec<Held>, Error> {
    if node == gateway.me {
        return gateway.local.list(slots).await;
    }
    let queries = listing::queries(slots, &[]);
    let listing = gateway.peers.list(node, view.epoch(), &queries).await?;
    Ok(listing.blobs)
}
