//! Probes the write quorum, to find out whether an upload would currently be accepted.
//!
//! An upload of a nonexistent blob is started on each owner and then dropped, which leaves nothing
//! behind. That tests what a real upload depends on: the network, the volume not being fenced or
//! stalled, and free space. Volume status reports would miss a full volume that has had no recent
//! upload. The gateway and each of those nodes also [check their file descriptors](write_probe).
//!
//! Then a blob of eight random bytes is actually stored, because only a write reveals a disk that
//! has just started to hang. That blob is evicted like any other.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::time::{sleep, timeout};
use weir_core::{
    Error, Keyspace,
    blob::{Lease, Verified},
    entropy,
};

use super::{
    GatewayState,
    quorum_error::{quorum_error, write_error},
    small_cluster,
};
use crate::peer::{deadline::with_deadline, write_probe};

/// Delay before fallback replicas are probed, so that a healthy cluster only probes the owners.
const FALLBACK_DELAY: Duration = Duration::from_millis(500);

/// Deadline for one node. It is long enough for a busy node, and well below client timeouts.
const DEADLINE: Duration = Duration::from_secs(8);

pub(super) async fn check_writable(
    gateway: &Arc<GatewayState>,
    space: Keyspace,
) -> Result<(), Error> {
    write_probe::check_descriptors()?;
    begin_upload(gateway, space).await?;
    let bytes = entropy::random::<u64>().to_be_bytes().to_vec();
    let blob = Verified::of_within(bytes.into(), space);
    let storing = async {
        let outcomes = small_cluster::put_batch(gateway, vec![blob], Lease::WHOLE).await;
        outcomes.into_iter().collect::<Result<(), Error>>()
    };
    let stored = timeout(DEADLINE, storing).await;
    stored.unwrap_or_else(|_| Err(quorum_error("write blob in time", 1, 0, Vec::new())))
}

async fn begin_upload(gateway: &Arc<GatewayState>, space: Keyspace) -> Result<(), Error> {
    let view = gateway.ready_view().await;
    let digest = write_probe::digest(space);
    let owners = view.owners(digest).map(|node| (node, None));
    let fallbacks = view.fallbacks(digest).into_iter();
    let nodes = owners.chain(fallbacks.map(|node| (node, Some(FALLBACK_DELAY))));
    let probes = nodes.map(async |(node, delay)| {
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        let store = gateway.store(node, view.epoch());
        let begun = with_deadline(DEADLINE, node, gateway.call_node(node, store.put(digest))).await;
        (node, begun.map(drop))
    });
    let mut probes: FuturesUnordered<_> = probes.collect();
    let needed = view.quorum_size(digest).acks();
    let mut accepted = 0;
    let mut causes = Vec::new();
    while let Some((node, outcome)) = probes.next().await {
        match outcome {
            // An upload would be retried under the newer epoch.
            Ok(()) | Err(Error::StaleEpoch { .. }) => accepted += 1,
            Err(error) => causes.push((node, error)),
        }
        if accepted >= needed {
            return Ok(());
        }
    }
    Err(write_error(needed, accepted, 0, causes))
}
