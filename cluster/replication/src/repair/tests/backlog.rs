//! The backlog that repair reports is what it is going to fetch.

use std::time::Duration;

use weir_core::{blob::put_bytes, testing::sample};

use super::cluster::{Cluster, INTERVAL, id};
use crate::testing::Faults;

const GLANCE: Duration = Duration::from_millis(100);

/// Makes lists and copies from nodes 1 and 2 take a second, so that tests see a round under way.
fn slow_down_sources(cluster: &Cluster) {
    for number in [1, 2] {
        let faults = Faults {
            busy: Duration::from_secs(1),
            ..Faults::default()
        };
        cluster.peers.set(id(number), faults);
    }
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn evicted_blobs_are_declined_and_never_lacking() {
        let mut cluster = Cluster::new(&["a", "b", "c"], 3, 3, 2);
        for seed in 0..40 {
            for number in 1..=3 {
                let put = put_bytes(cluster.store(number), sample(seed, 100));
                put.await.unwrap();
            }
        }
        cluster.settle().await;
        slow_down_sources(&cluster);
        cluster.store(1).set_idle(1_000);
        cluster.store(2).set_idle(1_000);
        cluster.store(3).set_horizon(100);
        let evicted = &cluster.store(3).digests()[..25];
        for digest in evicted {
            cluster.store(3).remove(*digest);
        }
        for _ in 0..(4 * INTERVAL).as_millis() / GLANCE.as_millis() {
            tokio::time::sleep(GLANCE).await;
            assert_eq!(cluster.report(3).lacking_blobs, 0);
        }
        assert_eq!(cluster.report(3).declined_blobs, 25);

        // Node 2 evicts them too, and then node 1, their last holder, stops.
        for digest in evicted {
            cluster.store(2).remove(*digest);
        }
        cluster.store(2).set_horizon(100);
        cluster.kill(1);
        tokio::time::sleep(2 * INTERVAL).await;
        assert_eq!(cluster.report(3).declined_blobs, 25);
        for digest in evicted {
            cluster.store(1).remove(*digest);
        }
        cluster.revive(1);
        tokio::time::sleep(2 * INTERVAL).await;
        assert_eq!(cluster.report(3).declined_blobs, 0);
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn lacking_bytes_are_known_from_the_first_list_on() {
        let mut cluster = Cluster::new(&["a", "b", "c"], 3, 3, 2);
        cluster.kill(3);
        for seed in 0..40 {
            for number in [1, 2] {
                let put = put_bytes(cluster.store(number), sample(seed, 100));
                put.await.unwrap();
            }
        }
        slow_down_sources(&cluster);
        cluster.revive(3);
        let mut backlogs = Vec::new();
        while cluster.store(3).digests().is_empty() {
            let report = cluster.report(3);
            backlogs.push((report.lacking_blobs, report.lacking_bytes));
            tokio::time::sleep(GLANCE).await;
        }
        // The lists had arrived, and the copies had not.
        assert_eq!(backlogs.last(), Some(&(40, 4_000)));
    }
}
