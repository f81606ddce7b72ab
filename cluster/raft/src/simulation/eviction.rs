//! Scenario: every store evicts a blob, and the refs to it are removed.

use std::time::Duration;

use rand::RngExt;
use weir_core::{Digest, entropy};
use weir_metadata::consensus::Consensus;

use super::{
    Outcome,
    clients::{self, ref_key},
    cluster::{Cluster, pause, within},
    simulate,
};

/// The refs to a blob are retained while a node that may hold it is down. Once that node is back
/// and has also evicted the blob, exactly those refs are removed on every node.
pub(super) fn evicted(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        let count = entropy::rng().random_range(3..=5);
        cluster.begin(count).await;
        let clients = clients::start(&cluster);
        pause(4_000..8_000).await;
        clients.stop().await;
        cluster.converge().await;
        let before = refs(&cluster, 0);
        let Some((_, lost)) = before.iter().find(|(_, digest)| !digest.is_empty_blob()) else {
            return cluster.recorder().violation("no ref was pushed".into());
        };
        let down = entropy::rng().random_range(0..count);
        cluster.end(down, false);
        cluster.evict(*lost);
        pause(10_000..15_000).await;
        for number in cluster.running() {
            if refs(&cluster, number) != before {
                let what = format!("a ref is removed while node {down} is down");
                cluster.recorder().violation(what);
            }
        }
        cluster.heal().await;
        let retained = before.iter().filter(|(_, digest)| digest != lost);
        let retained: Vec<_> = retained.copied().collect();
        let is_done = || (0..count).all(|number| refs(&cluster, number) == retained);
        if !within(Duration::from_secs(60), is_done).await {
            let what = format!("refs are not those that are left: {retained:?}");
            cluster.recorder().violation(what);
        }
    })
}

/// Returns the refs that a node has applied, with the digest of each.
fn refs(cluster: &Cluster, number: usize) -> Vec<(u64, Digest)> {
    let Some(process) = cluster.process(number) else {
        return Vec::new();
    };
    let keys = cluster.recorder().record().history.keys();
    let found = keys.into_iter().filter_map(|key| {
        let found = process.consensus.applied_ref(&ref_key(key)).ok()??;
        Some((key, found.value.digest))
    });
    found.collect()
}
