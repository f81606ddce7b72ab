//! Cluster-wide reads that do not count as a use of the blob.
//!
//! They are background work: unlike `get`, they query one node at a time and do not hedge.

use std::collections::HashMap;

use bytes::Bytes;
use weir_core::{
    Digest, Error, NodeId,
    blob::{BlobStream, Frame, SMALL_BLOB_BYTES, batches_by_size, collect},
};
use weir_metadata::placement::view::View;

use super::{
    GatewayState,
    fan_out::{by_node, other_holders, owners},
};

pub(super) async fn peek(gateway: &GatewayState, blob: Digest) -> Result<BlobStream, Error> {
    from_first_holder(gateway, blob, |node| open_on(gateway, node, blob)).await
}

pub(super) async fn peek_whole(gateway: &GatewayState, blob: Digest) -> Result<Bytes, Error> {
    from_first_holder(gateway, blob, |node| read_on(gateway, node, blob)).await
}

/// Reads blobs from their owners only, and omits those that cannot be read.
pub(super) async fn peek_batch(gateway: &GatewayState, blobs: &[Digest]) -> HashMap<Digest, Bytes> {
    let view = gateway.view();
    let mut read = HashMap::new();
    for rank in 0..view.replicas() {
        let source = |blob| {
            let owners = owners_self_first(gateway.me, &view, blob);
            Vec::from_iter(owners.get(rank).copied())
        };
        let mut missing = blobs.to_vec();
        missing.retain(|blob| !read.contains_key(blob));
        for (node, blobs) in by_node(&missing, source) {
            read_batch_on(gateway, node, &blobs, &mut read).await;
        }
    }
    read
}

/// Reads each small blob from its nearest owner only.
pub(super) async fn peek_frames_batch(
    gateway: &GatewayState,
    blobs: &[Digest],
) -> HashMap<Digest, Vec<Frame>> {
    let view = gateway.view();
    let source = |blob| Vec::from_iter(owners_self_first(gateway.me, &view, blob).first().copied());
    let mut read = HashMap::new();
    for (node, blobs) in by_node(blobs, source) {
        for batch in batches_by_size(&blobs, SMALL_BLOB_BYTES) {
            let results = if node == gateway.me {
                gateway.local.read_frames_batch(batch).await
            } else {
                gateway
                    .peers
                    .read_frames_batch(node, batch)
                    .await
                    .unwrap_or_default()
            };
            let results = batch.iter().zip(results);
            read.extend(results.filter_map(|(blob, frames)| Some((*blob, frames.ok()?))));
        }
    }
    read
}

fn owners_self_first(me: NodeId, view: &View, blob: Digest) -> Vec<NodeId> {
    let mut owners = owners(view, blob);
    owners.sort_by_key(|owner| *owner != me);
    owners
}

/// Tries each node that may hold a blob, owners first, and returns the first success. If all fail,
/// returns the last error other than [`Error::NotFound`], if there was one.
async fn from_first_holder<T, F>(
    gateway: &GatewayState,
    blob: Digest,
    read: impl Fn(NodeId) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let view = gateway.view();
    let mut holders = owners_self_first(gateway.me, &view, blob);
    holders.extend(other_holders(&view, blob));
    let mut last = Error::NotFound(blob);
    for node in holders {
        match read(node).await {
            Ok(done) => return Ok(done),
            Err(Error::NotFound(_)) => {}
            Err(error) => last = error,
        }
    }
    Err(last)
}

async fn open_on(gateway: &GatewayState, node: NodeId, blob: Digest) -> Result<BlobStream, Error> {
    if node == gateway.me {
        gateway.local.read(blob).await
    } else {
        gateway.peers.read(node, blob).await
    }
}

async fn read_on(gateway: &GatewayState, node: NodeId, blob: Digest) -> Result<Bytes, Error> {
    collect(open_on(gateway, node, blob).await?).await
}

/// Reads `blobs` from one node, and adds those that it returns to `read`.
async fn read_batch_on(
    gateway: &GatewayState,
    node: NodeId,
    blobs: &[Digest],
    read: &mut HashMap<Digest, Bytes>,
) {
    let (small, large): (Vec<Digest>, Vec<Digest>) =
        blobs.iter().partition(|blob| blob.size <= SMALL_BLOB_BYTES);
    for batch in batches_by_size(&small, SMALL_BLOB_BYTES) {
        let results = if node == gateway.me {
            gateway.local.read_batch(batch).await
        } else {
            let response = gateway.peers.read_batch(node, batch).await;
            response.unwrap_or_default()
        };
        let results = batch.iter().zip(results);
        read.extend(results.filter_map(|(blob, bytes)| Some((*blob, bytes.ok()?))));
    }
    for blob in large {
        if let Ok(bytes) = read_on(gateway, node, blob).await {
            read.insert(blob, bytes);
        }
    }
}
