//! Repair from sources that store compressed frames.

use weir_core::{
    blob::{BlobStore, ByteRange, collect},
    testing::frames::{compressible, damaged, put_compressed},
};

use super::cluster::{Cluster, id};
use crate::testing::Verb;

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_new_copy_keeps_the_frames_of_its_source() {
        for len in [5_000, 1_100_000] {
            let mut cluster = Cluster::new(&["a", "b", "c"], 3, 3, 2);
            let bytes = compressible(1, len);
            put_compressed(cluster.store(1), &bytes).await;
            let (digest, frames) = put_compressed(cluster.store(2), &bytes).await;
            cluster.store(3).keep_frames(true);
            cluster.acknowledged.push(digest);
            cluster.repair(3).wake();
            cluster.settle().await;
            let mut copies = cluster.store(3).get_frames_batch(&[digest]).await;
            assert!(copies.remove(0).unwrap() == frames, "{len} bytes");
        }
    }

    /// Either source has the damage in turn, so that one of the runs tries it first.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_damaged_frame_costs_one_attempt() {
        for (len, verb) in [(5_000, Verb::ReadBatch), (1_100_000, Verb::Read)] {
            let bytes = compressible(1, len);
            for kind in 0..3 {
                let mut attempts_at_damage = 0;
                for (bad, good) in [(1, 2), (2, 1)] {
                    let mut cluster = Cluster::new(&["a", "b", "c"], 3, 3, 2);
                    put_compressed(cluster.store(good), &bytes).await;
                    let (digest, frames) = put_compressed(cluster.store(bad), &bytes).await;
                    let (damage, frames) = damaged(&frames)[kind].clone();
                    cluster.store(bad).set_frames(digest, frames);
                    cluster.acknowledged.push(digest);
                    cluster.repair(3).wake();
                    cluster.settle().await;
                    let copy = cluster.store(3).get(digest, ByteRange::ALL).await.unwrap();
                    assert!(collect(copy).await.unwrap() == bytes, "{damage}");
                    attempts_at_damage += cluster.peers.calls(id(bad), verb);
                }
                assert!(attempts_at_damage > 0, "the damage was never read");
            }
        }
    }
}
