//! Repair while clients write without a pause: uploads in progress are not missing copies.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weir_core::{blob::put_bytes, testing::sample};

use super::cluster::{Cluster, INTERVAL, id};
use crate::testing::Faults;

/// Interval between two uploads.
const UPLOAD_INTERVAL: Duration = Duration::from_millis(250);

/// Returns a settled cluster of three owners, in which every upload reaches node 3 a second after
/// the others. So several uploads are in progress at any time.
async fn with_a_slow_owner(zones: &[&str]) -> Cluster {
    let cluster = Cluster::new(zones, 3, 3, 2);
    cluster.settle().await;
    let faults = Faults {
        delay: Duration::from_secs(1),
        ..Faults::default()
    };
    cluster.peers.set(id(3), faults);
    cluster
}

/// Uploads one small blob, and waits until the next is due.
async fn upload(cluster: &mut Cluster) {
    let content = sample(cluster.acknowledged.len() as u64, 100);
    let digest = put_bytes(cluster.gateway(1), content).await.unwrap();
    cluster.acknowledged.push(digest);
    sleep(UPLOAD_INTERVAL).await;
}

/// Returns `true` if a node is settled as of a round that began after `since`.
fn has_settled_since(cluster: &Cluster, number: u64, since: Instant) -> bool {
    let report = cluster.report(number);
    report.settled && Duration::from_millis(report.look_age_ms + 1) < since.elapsed()
}

#[tokio::test(start_paused = true)]
async fn nodes_stay_settled_while_clients_write() {
    let mut cluster = with_a_slow_owner(&["a", "b", "c"]).await;
    let start = Instant::now();
    while start.elapsed() < 4 * INTERVAL {
        upload(&mut cluster).await;
        assert!(cluster.store(3).digests().len() < cluster.acknowledged.len());
        for report in (1..=3).map(|number| cluster.report(number)) {
            assert!(report.settled && report.lacking_blobs == 0, "{report:?}");
        }
    }
    assert!((1..=3).all(|number| has_settled_since(&cluster, number, start)));
    assert_eq!(cluster.fetched(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_failed_upload_is_not_taken_for_one_in_progress() {
    let mut cluster = with_a_slow_owner(&["a", "b", "c"]).await;
    // The gateway has crashed before the third copy, so nobody notifies its owner.
    let content = sample(u64::MAX, 100);
    let digest = put_bytes(cluster.store(1), content.clone()).await.unwrap();
    put_bytes(cluster.store(2), content).await.unwrap();
    let start = Instant::now();
    while !has_settled_since(&cluster, 3, start) {
        assert!(start.elapsed() < 8 * INTERVAL, "{:?}", cluster.report(3));
        upload(&mut cluster).await;
    }
    assert!(cluster.store(3).digests().contains(&digest));
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_join_settles_while_clients_write() {
        let mut cluster = with_a_slow_owner(&["a", "b", "c", "a"]).await;
        for _ in 0..40 {
            upload(&mut cluster).await;
        }
        let earlier = cluster.acknowledged.clone();
        cluster.join(4).await;
        let start = Instant::now();
        while !(1..=4).all(|number| has_settled_since(&cluster, number, start)) {
            let unfinished = || cluster.unfinished();
            assert!(start.elapsed() < 12 * INTERVAL, "{:?}", unfinished());
            upload(&mut cluster).await;
        }
        assert_eq!(cluster.state().epochs.len(), 1);
        let view = cluster.view();
        for digest in earlier {
            let holds = |owner| cluster.stores[&owner].digests().contains(&digest);
            assert!(view.owners(digest).all(holds), "{digest}");
        }
    }
}
