//! Tests of write quorum failures in which one owner is dead and others are full or slow.

use std::time::Duration;

use weir_core::{
    Error,
    blob::{BlobStore, Verified},
    testing::sample,
};
use weir_metadata::testing::states::node;

use super::{network::Network, writes::upload};
use crate::testing::{Faults, Verb};

#[tokio::test(start_paused = true)]
async fn a_write_that_may_be_durable_is_not_refused() {
    let network = Network::new(&["a", "b", "c"]);
    network.stores[&node(1)].set_limit(Some(0));
    let unheard = Faults {
        loses_answers: true,
        ..Faults::default()
    };
    let late = Faults {
        delay: Duration::from_millis(100),
        ..Faults::default()
    };
    network.fault(node(2), unheard);
    network.fault(node(3), late);
    let batch = vec![Verified::of(sample(1, 500))];
    let responses = network.gateway(1).put_batch(batch).await;
    assert!(
        matches!(responses[0], Err(Error::NoQuorum(_))),
        "{responses:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_straggler_is_kept_if_another_owner_fails_during_its_last_chance() {
    let network = Network::new(&["a", "b", "c"]);
    let slow = Faults {
        buffer_delay: Duration::from_secs(1),
        ..Faults::default()
    };
    // The owner fails on the same buffer that puts the slow one too far behind.
    let breaking = Faults {
        buffer_delay: Duration::from_millis(10),
        breaks_after: Some(4 << 20),
        ..Faults::default()
    };
    network.fault(node(2), slow);
    network.fault(node(3), breaking);
    let bytes = sample(1, 8 << 20);
    upload(network.gateway(1), &bytes).await.unwrap();
}

mod long {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "long"]
    async fn a_full_cluster_says_so_with_a_node_down_and_asks_few() {
        for nodes in [3, 5, 16] {
            let network = Network::new(&vec!["a"; nodes]);
            for store in network.stores.values() {
                store.set_limit(Some(0));
            }
            network.down(node(2));
            for bytes in (0..8).map(|seed| sample(seed, 500)) {
                network.peers.reset_calls();
                let batch = vec![Verified::of(bytes.clone())];
                let mut responses = network.gateway(1).put_batch(batch).await;
                responses.push(upload(network.gateway(1), &bytes).await);
                for response in responses {
                    assert!(matches!(response, Err(Error::Exhausted(_))), "{response:?}");
                }
                for verb in [Verb::PutBatch, Verb::Put] {
                    let calls = network
                        .stores
                        .keys()
                        .map(|id| network.peers.calls(*id, verb));
                    assert!(calls.sum::<u64>() <= 12, "{verb:?}");
                }
            }
        }
    }
}
