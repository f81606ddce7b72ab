//! Network traffic of repair, and what it grows with.

use std::time::Duration;

use bytes::Bytes;
use weir_core::{Digest, blob::put_bytes};

use super::cluster::{Cluster, INTERVAL, id};
use crate::testing::{Faults, Verb};

const ZONES: &[&str] = &["a", "b", "c", "a", "b"];
/// Slots that the blobs of these tests lie in: the first ones.
const SLOTS: usize = 16;

/// Messages of repair since the last count.
#[derive(Clone, Copy, Debug)]
struct Traffic {
    summaries: u64,
    lists: u64,
    offers: u64,
    bytes: u64,
}

impl Traffic {
    fn messages(self) -> u64 {
        self.summaries + self.lists + self.offers
    }
}

fn traffic(cluster: &Cluster) -> Traffic {
    let calls = |verb| {
        let nodes = 1..=cluster.stores.len() as u64;
        nodes
            .map(|number| cluster.peers.calls(id(number), verb))
            .sum()
    };
    Traffic {
        summaries: calls(Verb::Summaries),
        lists: calls(Verb::List),
        offers: calls(Verb::Offer),
        bytes: cluster.peers.repair_bytes(),
    }
}

async fn traffic_during(cluster: &Cluster, time: Duration) -> Traffic {
    cluster.peers.reset_calls();
    tokio::time::sleep(time).await;
    traffic(cluster)
}

/// Every blob that a store claims to hold beside those that were written.
fn claimed(count: u32) -> impl Iterator<Item = Digest> {
    (0..count).map(|number| {
        let mut digest = Digest::of(&number.to_be_bytes());
        let slot = (number as usize % SLOTS) as u16;
        digest.hash[..2].copy_from_slice(&(slot << 2).to_be_bytes());
        digest
    })
}

/// Blobs in the first slots.
fn contents() -> impl Iterator<Item = Bytes> {
    let all = (0_u64..).map(|number| Bytes::copy_from_slice(&number.to_be_bytes()));
    all.filter(|bytes| Digest::of(bytes).slot().index() < SLOTS)
}

/// Traffic during half a minute of uploads, while a member is down.
async fn traffic_under_uploads(held: u32) -> Traffic {
    let mut cluster = Cluster::new(ZONES, 5, 3, 2);
    let view = cluster.view();
    for number in 1..=5 {
        let owned = claimed(held).filter(|digest| view.owns(id(number), *digest));
        cluster.store(number).claim(owned);
    }
    cluster.kill(2);
    // Some copies are on their way at any moment.
    let delay = Duration::from_millis(300);
    cluster.peers.set(
        id(3),
        Faults {
            delay,
            ..Faults::default()
        },
    );
    tokio::time::sleep(INTERVAL * 4).await;
    cluster.peers.reset_calls();
    for content in contents().take(300) {
        put_bytes(cluster.gateway(1), content).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    traffic(&cluster)
}

mod long {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "long"]
    async fn a_dead_member_costs_an_idle_cluster_next_to_nothing() {
        let mut cluster = Cluster::new(ZONES, 5, 3, 2);
        cluster.write(1, 200).await;
        cluster.settle().await;
        tokio::time::sleep(INTERVAL * 4).await;
        let healthy = traffic_during(&cluster, INTERVAL * 20).await;
        cluster.kill(2);
        cluster.write(1, 50).await;
        tokio::time::sleep(INTERVAL * 20).await;
        let degraded = traffic_during(&cluster, INTERVAL * 20).await;
        assert!(
            degraded.messages() <= 2 * healthy.messages() && degraded.bytes <= 2 * healthy.bytes,
            "{healthy:?}, and {degraded:?} with a dead member"
        );
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "long"]
    async fn idle_traffic_of_a_node_does_not_grow_with_a_large_cluster() {
        let messages_of_one = async |nodes: usize| {
            let cluster = Cluster::new(&ZONES.repeat(nodes / ZONES.len()), nodes, 3, 2);
            cluster.settle().await;
            traffic_during(&cluster, INTERVAL * 10).await.messages() / nodes as u64
        };
        let few = messages_of_one(30).await;
        let many = messages_of_one(60).await;
        assert!(many.abs_diff(few) < few / 4, "{few} and {many} messages");
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "long"]
    async fn what_is_said_under_uploads_does_not_grow_with_what_is_held() {
        let few = traffic_under_uploads(200 * SLOTS as u32).await;
        let many = traffic_under_uploads(2_000 * SLOTS as u32).await;
        assert!(many.messages() <= 2 * few.messages(), "{few:?}, {many:?}");
        assert!(many.bytes <= 2 * few.bytes, "{few:?}, {many:?}");
    }
}
