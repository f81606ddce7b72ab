//! Reports on the single copies of blobs, for commands such as `weir ref verify`.

use std::collections::{BTreeSet, HashMap};

use futures::{StreamExt, TryStreamExt, join, stream};
use weir_core::{
    Digest, Error, NodeId,
    blob::{CopyStatus, SMALL_BLOB_BYTES},
};
use weir_metadata::placement::view::View;

use super::{
    GatewayState,
    fan_out::{CONCURRENT_NODES, by_node, other_holders},
    presence::idle_on,
};
use crate::peer::deadline::{STEP_DEADLINE, with_deadline};

/// Maximum number of large blobs that one node verifies concurrently.
const MAX_CONCURRENT_FILES: usize = 4;

/// The time since the last use of a copy, `None` if there is no copy, or why it cannot be checked.
type Outcome = Result<Option<u32>, Error>;

/// Returns for each blob the status of each owner's copy, and of every other copy. If `read` is
/// set, each holder verifies its copies on disk.
pub(super) async fn check(
    gateway: &GatewayState,
    blobs: &[Digest],
    read: bool,
) -> Vec<Vec<CopyStatus>> {
    let view = &gateway.view();
    let holders = |blob| {
        let nodes = view.live_owners(blob).chain(other_holders(view, blob));
        Vec::from_iter(BTreeSet::from_iter(nodes))
    };
    let calls = by_node(blobs, holders).into_iter();
    let calls = Vec::from_iter(calls.map(|(node, blobs)| async move {
        let outcomes = check_on(gateway, view, node, &blobs, read).await;
        (node, blobs, outcomes)
    }));
    let mut responses = stream::iter(calls).buffered(CONCURRENT_NODES);
    let mut copies = HashMap::<Digest, Vec<CopyStatus>>::with_capacity(blobs.len());
    while let Some((node, blobs, outcomes)) = responses.next().await {
        for (blob, (is_held, idle_seconds)) in blobs.into_iter().zip(outcomes) {
            let is_owner = view.owns(node, blob);
            if is_owner || is_held {
                copies.entry(blob).or_default().push(CopyStatus {
                    node,
                    is_owner,
                    idle_seconds,
                });
            }
        }
    }
    Vec::from_iter(
        blobs
            .iter()
            .map(|digest| copies.remove(digest).unwrap_or_default()),
    )
}

/// Returns for each blob whether a node lists it, and the outcome of the check.
async fn check_on(
    gateway: &GatewayState,
    view: &View,
    node: NodeId,
    blobs: &[Digest],
    read: bool,
) -> Vec<(bool, Outcome)> {
    let idle = match idle_on(gateway, view, node, blobs).await {
        Ok(idle) => idle,
        Err(error) => return vec![(false, Err(error)); blobs.len()],
    };
    let held = blobs.iter().zip(&idle);
    let held = held.filter(|(_, idle)| read && idle.is_some());
    let mut failures = verify_on(gateway, node, held.map(|(blob, _)| *blob).collect()).await;
    let outcome = |(blob, idle): (&Digest, Option<u32>)| {
        let outcome = match failures.remove(blob) {
            None => Ok(idle),
            Some(Error::NotFound(_)) => Ok(None),
            Some(error) => Err(error),
        };
        (idle.is_some(), outcome)
    };
    blobs.iter().zip(idle).map(outcome).collect()
}

/// Makes a node verify its copies of blobs, and returns the failures.
async fn verify_on(
    gateway: &GatewayState,
    node: NodeId,
    blobs: Vec<Digest>,
) -> HashMap<Digest, Error> {
    let (small, large): (Vec<_>, Vec<_>) = blobs
        .into_iter()
        .partition(|blob| blob.size <= SMALL_BLOB_BYTES);
    let files = Vec::from_iter(
        large
            .iter()
            .map(|digest| verify_file(gateway, node, *digest)),
    );
    let files = stream::iter(files).buffered(MAX_CONCURRENT_FILES);
    let (records, files) = join!(
        verify_small(gateway, node, &small),
        files.collect::<Vec<_>>()
    );
    let records = records.unwrap_or_else(|error| vec![Err(error); small.len()]);
    let outcomes = small.iter().zip(records).chain(large.iter().zip(files));
    HashMap::from_iter(outcomes.filter_map(|(blob, outcome)| Some((*blob, outcome.err()?))))
}

async fn verify_small(
    gateway: &GatewayState,
    node: NodeId,
    blobs: &[Digest],
) -> Result<Vec<Result<(), Error>>, Error> {
    if blobs.is_empty() {
        return Ok(Vec::new());
    }
    if node != gateway.me {
        return gateway.peers.verify_batch(node, blobs).await;
    }
    let verified = async { Ok(gateway.local.verify_batch(blobs).await) };
    with_deadline(STEP_DEADLINE, node, verified).await
}

async fn verify_file(gateway: &GatewayState, node: NodeId, blob: Digest) -> Result<(), Error> {
    if node != gateway.me {
        return gateway.peers.verify(node, blob).await;
    }
    let mut steps = with_deadline(STEP_DEADLINE, node, gateway.local.verify(blob)).await?;
    while let Some(()) = with_deadline(STEP_DEADLINE, node, steps.try_next()).await? {}
    Ok(())
}
