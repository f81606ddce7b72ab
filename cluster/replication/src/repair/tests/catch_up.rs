//! Estimated time of repair, for an owner that missed much in a busy hour.

use std::time::Duration;

use tokio::time::Instant;
use weir_core::{
    Digest,
    blob::{BlobStore, put_bytes},
    testing::sample,
};

use super::cluster::{Cluster, id};
use crate::testing::Faults;

const BLOBS: u64 = 2_400;
const BLOB_BYTES: usize = 32 << 10;

/// Returns three owners, of which the third is missing every blob. Each list and each message of
/// blobs takes a few seconds.
async fn behind() -> (Cluster, Digest) {
    let cluster = Cluster::new(&["a", "b", "c"], 3, 3, 2);
    // A node's first round defers nothing, so it has to end before the blobs are written.
    cluster.settle().await;
    let mut last = Digest::EMPTY;
    for seed in 0..BLOBS {
        let content = sample(seed, BLOB_BYTES);
        for number in [1, 2] {
            let put = put_bytes(cluster.store(number), content.clone()).await;
            last = put.unwrap();
        }
    }
    for number in [1, 2] {
        let busy = Duration::from_secs(3);
        let faults = Faults {
            busy,
            ..Faults::default()
        };
        cluster.peers.set(id(number), faults);
    }
    (cluster, last)
}

mod slow {
    use super::*;

    /// Regression test from `weir dev` with 1,500 uploads, 300 at a time. Only one blob, which a
    /// read had requested, had been fetched in ten seconds, so hundreds were estimated to take two
    /// hours.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn what_was_missed_comes_in_seconds_and_nothing_else_is_foretold() {
        let (cluster, wanted) = behind().await;
        // This read notifies the owner before its next round.
        let _ = cluster.gateway(3).get_batch(&[wanted]).await;
        let begun = Instant::now();
        let mut foretold = Vec::new();
        while cluster.store(3).digests().len() < BLOBS as usize {
            let report = cluster.report(3);
            let seconds = report.lacking_bytes.checked_div(report.bytes_per_second);
            foretold.extend(seconds.map(|seconds| (begun.elapsed(), seconds)));
            assert!(begun.elapsed() < Duration::from_secs(120), "{report:?}");
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        let took = begun.elapsed();
        assert!(!foretold.is_empty());
        for (at, seconds) in foretold {
            let left = (took - at).as_secs();
            assert!(
                seconds <= 3 * left + 10,
                "after {at:?} of {took:?} it was to take {seconds} s more"
            );
        }
    }
}
