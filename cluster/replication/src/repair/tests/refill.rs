//! Protects: an empty node stores blobs in the order of its sources, and fetches each once.

use std::{collections::HashSet, time::Duration};

use weir_core::{
    Digest,
    blob::{BlobStore, Verified},
    testing::sample,
};

use super::cluster::{Cluster, id};
use crate::testing::{Faults, Verb};

/// Returns three nodes, of which the third is stopped and lacks the blobs of the others.
async fn with_empty_node(zones: [&str; 3], blobs: u64) -> Cluster {
    let mut cluster = Cluster::new(&zones, 3, 3, 2);
    cluster.kill(3);
    let blobs = Vec::from_iter((0..blobs).map(|seed| Verified::of(sample(seed, 16))));
    for number in [1, 2] {
        cluster.store(number).put_batch(blobs.clone()).await;
    }
    cluster
}

/// Starts the third node, and returns its blobs in the order in which it has stored them.
async fn refill(cluster: &mut Cluster) -> Vec<Digest> {
    cluster.revive(3);
    cluster.settle().await;
    assert_eq!(cluster.store(3).digests(), cluster.store(2).digests());
    let written = cluster.store(3).written();
    let report = cluster.report(3);
    assert_eq!(
        (report.fetched_blobs, report.lacking_blobs),
        (written.len() as u64, 0)
    );
    written
}

fn reads(cluster: &Cluster) -> [u64; 2] {
    [1, 2].map(|number| cluster.peers.calls(id(number), Verb::ReadBatch))
}

#[tokio::test(start_paused = true)]
async fn a_new_node_keeps_the_order_of_the_source_in_its_zone() {
    let mut cluster = with_empty_node(["a", "b", "b"], 120).await;
    assert!(refill(&mut cluster).await == cluster.store(2).written());
    assert_eq!(reads(&cluster), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn blobs_that_one_source_cannot_deliver_come_from_the_other_in_order() {
    let mut cluster = with_empty_node(["a", "b", "a"], 120).await;
    let faults = Faults {
        corrupt: true,
        delay: Duration::from_millis(10),
        ..Faults::default()
    };
    cluster.peers.set(id(1), faults);
    assert!(refill(&mut cluster).await == cluster.store(2).written());
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn equal_sources_share_the_work_in_long_stretches() {
        let mut cluster = with_empty_node(["a", "b", "c"], 9_000).await;
        let written = refill(&mut cluster).await;
        let original = cluster.store(1).written();
        let neighbours = HashSet::<_>::from_iter(original.windows(2));
        let jumps = written.windows(2).filter(|pair| !neighbours.contains(pair));
        assert!(jumps.count() < 20, "at most one jump for each page");
        assert!(!reads(&cluster).contains(&0));
    }
}
