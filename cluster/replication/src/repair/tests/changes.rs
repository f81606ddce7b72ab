//! Repair after membership changes, one at a time.

use std::time::Duration;

use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, put_bytes},
    testing::sample,
};
use weir_metadata::Command;

use super::cluster::{Cluster, id};

#[tokio::test(start_paused = true)]
async fn a_node_that_joins_gets_its_share_and_nothing_more_moves() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d"], 3, 3, 2);
    cluster.write(1, 200).await;
    cluster.settle().await;
    let (before, _) = cluster.fetched();
    cluster.join(4).await;
    cluster.settle().await;
    let share = cluster.store(4).digests().len() as u64;
    assert!(share > 100, "{share} of 200 blobs");
    let (after, _) = cluster.fetched();
    assert_eq!(after - before, share, "each blob of the share once");
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_cluster_grows_from_one_node() {
        let mut cluster = Cluster::new(&["a", "b", "c", "a"], 1, 3, 2);
        cluster.write(1, 40).await;
        for number in 2..=4 {
            cluster.join(number).await;
            cluster.write(number, 10).await;
        }
        cluster.settle().await;
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_drained_node_holds_nothing_and_may_leave() {
        let mut cluster = Cluster::new(&["a", "b", "c", "c"], 4, 3, 2);
        cluster.write(2, 100).await;
        cluster.drain(3).await;
        cluster.settle().await;
        assert_eq!(cluster.store(3).digests(), []);
        cluster.remove(3, false).await;
        cluster.settle().await;
        // When its drain is cancelled, a node gets its share again.
        cluster.drain(4).await;
        cluster.write(1, 20).await;
        cluster
            .propose(Command::Drain {
                id: id(4),
                on: false,
            })
            .await;
        let nodes = vec![id(4)];
        cluster.propose(Command::Activate { nodes }).await;
        cluster.settle().await;
        assert!(!cluster.store(4).digests().is_empty());
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn the_copies_of_a_dead_node_are_made_again_when_it_is_removed() {
        let mut cluster = Cluster::new(&["a", "b", "c", "a", "b"], 5, 3, 2);
        cluster.write(1, 100).await;
        cluster.settle().await;
        cluster.kill(2);
        cluster.store(2).clear();
        cluster.write(1, 20).await;
        cluster.check_readable().await;
        cluster.remove(2, true).await;
        cluster.settle().await;
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn an_empty_node_takes_the_place_of_a_dead_one() {
        let mut cluster = Cluster::new(&["a", "b", "c", "c"], 3, 3, 2);
        cluster.write(1, 100).await;
        cluster.settle().await;
        cluster.kill(3);
        cluster.store(3).clear();
        cluster.replace(3, 4).await;
        // The dead node is still an owner, but a blob that no node holds is reported as not found.
        cluster.write(2, 20).await;
        cluster.check_readable().await;
        let nobody = Digest::of(&sample(u64::MAX, 100));
        for number in [1, 2, 4] {
            let read = cluster.gateway(number).get(nobody, ByteRange::ALL).await;
            let error = read.err();
            assert!(matches!(error, Some(Error::NotFound(_))), "{error:?}");
            let read = cluster.gateway(number).get_batch(&[nobody]).await;
            assert!(matches!(read[..], [Err(Error::NotFound(_))]), "{read:?}");
        }
        let weaker = format!("{:?}", cluster.view().degraded_promises());
        assert!(weaker.contains("1 owner of epoch 1 left"), "{weaker}");
        let nodes = vec![id(4)];
        cluster.propose(Command::Activate { nodes }).await;
        cluster.settle().await;
        assert_eq!(cluster.store(4).digests().len(), 120);
        assert_eq!(cluster.view().degraded_promises(), []);
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn after_an_absence_fallbacks_give_back_what_they_held() {
        let mut cluster = Cluster::new(&["a", "b", "c", "a", "b"], 5, 3, 2);
        cluster.write(1, 40).await;
        cluster.settle().await;
        cluster.kill(3);
        cluster.kill(2);
        cluster.write(1, 60).await;
        let stood_in = cluster.unfinished();
        assert!(
            stood_in.iter().any(|line| line.contains("too many")),
            "{stood_in:?}"
        );
        cluster.revive(2);
        cluster.revive(3);
        cluster.settle().await;
    }

    /// The same copy may reach a fallback replica again right after it was dropped there. All
    /// summaries are then the same as at the time of the offer. A chaos scenario found that such a
    /// copy stayed for an hour.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_copy_that_comes_again_is_given_up_again() {
        let (cluster, content, _, stranger) = Cluster::with_one_blob().await;
        let store = cluster.store(stranger);
        for round in 0..3 {
            put_bytes(store, content.clone()).await.unwrap();
            let gone = async {
                while !store.digests().is_empty() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            let limit = Duration::from_secs(120);
            let gone = tokio::time::timeout(limit, gone).await;
            gone.unwrap_or_else(|_| panic!("round {round}: it is still there"));
        }
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn copies_are_as_many_as_the_setting_says() {
        let mut cluster = Cluster::new(&["a", "b", "c", "d", "e"], 5, 3, 2);
        cluster.write(1, 60).await;
        for replicas in [4, 2, 5, 3] {
            cluster.set_replicas(replicas).await;
            cluster.settle().await;
            let copies: usize = (1..=5).map(|n| cluster.store(n).digests().len()).sum();
            assert_eq!(copies, 60 * replicas as usize);
        }
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_second_change_need_not_wait_for_the_first() {
        let mut cluster = Cluster::new(&["a", "b", "c", "d", "a", "b"], 3, 3, 2);
        cluster.write(1, 100).await;
        cluster.settle().await;
        let (_, before) = cluster.fetched();
        cluster.join(4).await;
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        cluster.join(5).await;
        cluster.drain(1).await;
        cluster.join(6).await;
        assert!(cluster.state().epochs.len() > 2);
        cluster.write(5, 40).await;
        cluster.settle().await;
        let (_, after) = cluster.fetched();
        assert!(after > before);
    }
}
