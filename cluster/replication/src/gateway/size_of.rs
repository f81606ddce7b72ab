//! `size_of` over the cluster: finds the size of a blob of which only the hash is known.
//!
//! Owners follow from the hash alone, so the same nodes are asked as for a read: first this
//! one, which costs nothing, then all owners at once, then everybody else that may hold the
//! blob. The first that has it wins. That a blob is absent is said by the rule of reads
//! ([`absence`]): while nodes that may hold it do not answer, it is an error.
//!
//! The tempting alternative, to read from owners by the hash at once, would spare a round
//! trip, and need a second kind of stream whose size comes with its first buffer.

use std::sync::Arc;

use futures::{StreamExt, stream::FuturesUnordered};
use weir_core::{BlobHash, Error, NodeId};
use weir_state::placement::view::View;

use super::{
    GatewayState,
    candidates::absence,
    epoch_retry::{EpochRetry, newer_epoch},
};

pub(super) async fn size_of(
    gateway: &Arc<GatewayState>,
    blob: BlobHash,
) -> Result<Option<u64>, Error> {
    // The size matters to nobody that is asked where a blob belongs.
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
        if let Some(size) = ask(gateway, &view, blob, &owners, &mut failed).await {
            return Ok(Some(size));
        }
        let holders = view.holders(digest);
        let others = [&holders.former[..], &holders.fallbacks].concat();
        if let Some(size) = ask(gateway, &view, blob, &others, &mut failed).await {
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

/// Asks other nodes at once, until one has the blob.
async fn ask(
    gateway: &Arc<GatewayState>,
    view: &View,
    blob: BlobHash,
    nodes: &[NodeId],
    failed: &mut Vec<(NodeId, Error)>,
) -> Option<u64> {
    let others = nodes.iter().copied().filter(|node| *node != gateway.me);
    let asking = others.map(async |node| {
        let store = gateway.store(node, view.epoch());
        let response = gateway.ask_reader(node, store.size_of(blob)).await;
        (node, response)
    });
    let mut responses: FuturesUnordered<_> = asking.collect();
    while let Some((node, response)) = responses.next().await {
        match response {
            Ok(Some(size)) => return Some(size),
            Ok(None) => {}
            Err(error) => failed.push((node, error)),
        }
    }
    None
}
