//! Cluster-wide `size_of`, which finds the size of a blob from its hash.
//!
//! The owners depend only on the hash, so the same nodes are queried as for a read: first this
//! node, then all owners concurrently, then all other possible holders. The first node that has the
//! blob wins. Absence is decided as for reads ([`absence`]), so the lookup fails while possible
//! holders are unresponsive.
//!
//! The tempting alternative is to read the blob directly by its hash. That would save a round trip,
//! but would need a second kind of stream, whose size arrives with its first buffer.

use std::sync::Arc;

use futures::{StreamExt, stream::FuturesUnordered};
use weir_core::{BlobHash, Error, NodeId};
use weir_metadata::placement::view::View;

use super::{
    GatewayState,
    candidates::absence,
    epoch_retry::{EpochRetry, newer_epoch},
};

pub(super) async fn size_of(
    gateway: &Arc<GatewayState>,
    blob: BlobHash,
) -> Result<Option<u64>, Error> {
    // Placement does not depend on the size.
    let digest = blob.with_size(0);
    let mut view = gateway.ready_view().await;
    let mut retry = EpochRetry::default();
    loop {
        let own = gateway.local.size_of(blob).await;
        if view.is_alone() || blob.is_of_empty_blob() || matches!(own, Ok(Some(_))) {
            return own;
        }
        let mut failed: Vec<_> = own
            .err()
            .map(|error| (gateway.me, error))
            .into_iter()
            .collect();
        let owners: Vec<_> = view.live_owners(digest).collect();
        if let Some(size) = query_nodes(gateway, &view, blob, &owners, &mut failed).await {
            return Ok(Some(size));
        }
        let holders = view.holders(digest);
        let others = [&holders.former[..], &holders.fallbacks].concat();
        if let Some(size) = query_nodes(gateway, &view, blob, &others, &mut failed).await {
            return Ok(Some(size));
        }
        if let Some(epoch) = newer_epoch(&failed)
            && let Some(newer) = retry.next_view(&gateway.view, epoch).await
        {
            view = newer;
            continue;
        }
        return match absence(digest, &holders, view.write_quorum(), failed) {
            Error::NotFound(_) => Ok(None),
            indeterminate => Err(indeterminate),
        };
    }
}

/// Queries the given peers concurrently, and returns the size from the first that has the blob.
async fn query_nodes(
    gateway: &Arc<GatewayState>,
    view: &View,
    blob: BlobHash,
    nodes: &[NodeId],
    failed: &mut Vec<(NodeId, Error)>,
) -> Option<u64> {
    let others = nodes.iter().copied().filter(|node| *node != gateway.me);
    let calls = others.map(async |node| {
        let store = gateway.store(node, view.epoch());
        let response = gateway.read_from_node(node, store.size_of(blob)).await;
        (node, response)
    });
    let mut responses: FuturesUnordered<_> = calls.collect();
    while let Some((node, response)) = responses.next().await {
        match response {
            Ok(Some(size)) => return Some(size),
            Ok(None) => {}
            Err(error) => failed.push((node, error)),
        }
    }
    None
}
