use std::time::Duration;

use tokio::time::{Instant, timeout};
use weir_core::{
    Digest, Error, Keyspace,
    blob::{BlobStore, Lease, put_bytes},
    testing::sample,
};
use weir_metadata::testing::states::{epoch_of, node};

use super::network::Network;
use crate::testing::{Faults, Verb};

/// Stores `count` blobs, placing blob `i` on the owners whose bit is set in `i % 8`.
async fn scatter(network: &Network, count: u64) -> Vec<Digest> {
    let mut digests = Vec::new();
    for seed in 0..count {
        let bytes = sample(seed, 64);
        let digest = Digest::of(&bytes);
        for (bit, owner) in (0..).zip(network.view().owners(digest)) {
            if seed >> bit & 1 == 1 {
                put_bytes(&network.stores[&owner], bytes.clone())
                    .await
                    .unwrap();
            }
        }
        digests.push(digest);
    }
    digests
}

fn expected(count: u64) -> Vec<u32> {
    (0..count)
        .filter(|seed| (seed % 8).count_ones() < 2)
        .map(|seed| seed as u32)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn present_is_what_a_quorum_of_owners_has_at_one_message_each() {
    for zones in [&["a", "b", "c"][..], &["a", "b", "c", "d", "e"]] {
        let network = Network::new(zones);
        let digests = scatter(&network, 400).await;
        for (id, _) in (1..).zip(zones) {
            network.peers.reset_calls();
            let gateway = network.gateway(id);
            let missing = gateway.find_missing(&digests, Lease::SHORT).await.unwrap();
            assert_eq!(missing, expected(400));
            for (peer, _) in (1..).zip(zones) {
                let calls = network.peers.calls(node(peer), Verb::FindMissing);
                assert_eq!(calls, u64::from(peer != id), "gateway {id}, node {peer}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_is_away_stalls_no_answer_for_long() {
    for silent in [false, true] {
        let network = Network::new(&["a", "b", "c"]);
        let digests = scatter(&network, 64).await;
        let down = !silent;
        network.fault(
            node(2),
            Faults {
                silent,
                down,
                ..Faults::default()
            },
        );
        let gateway = network.gateway(1);
        let mut missing = Vec::new();
        // The node is assumed to be busy until it also fails a probe.
        let began = Instant::now();
        for (after, limit) in [(0, 2_000), (6, 1_000)] {
            tokio::time::sleep_until(began + Duration::from_secs(after)).await;
            let since = Instant::now();
            missing = gateway.find_missing(&digests, Lease::SHORT).await.unwrap();
            let took = since.elapsed().as_millis();
            assert!(took <= limit, "{took} ms");
        }
        // Only blobs that both other nodes hold are confirmed by a quorum.
        for (index, digest) in (0..).zip(&digests) {
            let held = network.holders(*digest);
            let confirmed = held.contains(&node(1)) && held.contains(&node(3));
            assert_eq!(missing.contains(&index), !confirmed, "{digest}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn fallbacks_answer_for_owners_that_are_away() {
    let network = Network::new(&["a", "b", "c", "d", "e"]);
    for id in [2, 3] {
        network.down(node(id));
    }
    let mut digests = Vec::new();
    for seed in 0..40 {
        digests.push(
            put_bytes(network.gateway(1), sample(seed, 80))
                .await
                .unwrap(),
        );
    }
    for digest in &digests {
        network.held_by(*digest, 3).await;
    }
    let missing = network
        .gateway(1)
        .find_missing(&digests, Lease::SHORT)
        .await
        .unwrap();
    assert!(missing.is_empty(), "{missing:?}");
    network.fault(
        node(2),
        Faults {
            silent: true,
            ..Faults::default()
        },
    );
    let since = Instant::now();
    let missing = network
        .gateway(1)
        .find_missing(&digests, Lease::SHORT)
        .await
        .unwrap();
    assert!(missing.is_empty(), "{missing:?}");
    assert!(
        since.elapsed() < Duration::from_secs(2),
        "hedged, not timed out"
    );
}

#[tokio::test(start_paused = true)]
async fn nobody_to_ask_is_no_answer() {
    let network = Network::with(&["a", "b", "c", "d"], 3, 3, 2);
    for id in 1..=3 {
        network.down(node(id));
    }
    let digest = Digest::of(b"blob");
    let error = network
        .gateway(4)
        .find_missing(&[digest], Lease::SHORT)
        .await
        .unwrap_err();
    assert!(matches!(error, Error::NoQuorum(_)), "{error}");
    let missing = network
        .gateway(4)
        .find_missing(&[Digest::EMPTY], Lease::SHORT)
        .await;
    assert!(missing.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_old_epoch_is_asked_again_under_the_new_one() {
    let network = Network::new(&["a", "b", "c"]);
    let digests = scatter(&network, 16).await;
    let newer = epoch_of(&network.state, &[1, 2, 3]);
    (2..=3).for_each(|id| network.show(id, &newer));
    let error = network
        .gateway(1)
        .find_missing(&digests, Lease::SHORT)
        .await
        .unwrap_err();
    assert!(matches!(error, Error::StaleEpoch { .. }), "{error}");
    let gateway = network.gateway(1);
    let (missing, ()) = tokio::join!(gateway.find_missing(&digests, Lease::SHORT), async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        network.show(1, &newer);
    });
    assert_eq!(missing.unwrap(), expected(16));
}

/// When a drain and a join follow each other, the gateway learns of their epochs one at a time and
/// must wait for the last.
#[tokio::test(start_paused = true)]
async fn epochs_in_a_row_cost_no_answer() {
    let network = Network::new(&["a", "b", "c"]);
    let digests = scatter(&network, 16).await;
    let mut epochs = vec![epoch_of(&network.state, &[1, 2, 3])];
    for _ in 0..2 {
        epochs.push(epoch_of(epochs.last().unwrap(), &[1, 2, 3]));
    }
    for id in [2, 3] {
        network.show(id, epochs.last().unwrap());
    }
    let gateway = network.gateway(1);
    let (missing, ()) = tokio::join!(gateway.find_missing(&digests, Lease::SHORT), async {
        for state in &epochs {
            tokio::time::sleep(Duration::from_millis(50)).await;
            network.show(1, state);
        }
    });
    assert_eq!(missing.unwrap(), expected(16));
}

/// Delay that simulates a hung disk. The node still responds to probes, so it never counts as dead.
const HUNG_DISK: Duration = Duration::from_secs(3_600);

fn hang_disk(network: &Network, id: u64) {
    let faults = Faults {
        busy: HUNG_DISK,
        ..Faults::default()
    };
    network.fault(node(id), faults);
}

#[tokio::test(start_paused = true)]
async fn an_owner_whose_disk_hangs_is_not_waited_for() {
    let network = Network::new(&["a", "b", "c"]);
    let digests = scatter(&network, 64).await;
    hang_disk(&network, 2);
    let finding = network.gateway(1).find_missing(&digests, Lease::SHORT);
    let missing = timeout(Duration::from_secs(3), finding).await;
    let missing = missing.expect("it waits for the disk").unwrap();
    for (index, digest) in (0..).zip(&digests) {
        let held = network.holders(*digest);
        let confirmed = held.contains(&node(1)) && held.contains(&node(3));
        assert_eq!(missing.contains(&index), !confirmed, "{digest}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_copy_is_enough_for_a_reader() {
    let network = Network::new(&["a", "b", "c"]);
    let digests = scatter(&network, 64).await;
    let gateway = network.gateway(1);
    let with_copies = |count| (0..64_u32).filter(move |seed| (seed % 8).count_ones() == count);
    let copies = gateway.find_copies(&digests, Lease::SHORT).await.unwrap();
    assert!(copies.unseen.into_iter().eq(with_copies(0)));
    assert!(copies.repairable.into_iter().eq(with_copies(1)));

    let is_own = |digest: &Digest| network.holders(*digest).contains(&node(1));
    let own: Vec<_> = digests.into_iter().filter(is_own).collect();
    (2..=3).for_each(|id| hang_disk(&network, id));
    let finding = gateway.find_copies(&own, Lease::SHORT);
    let copies = timeout(Duration::from_secs(1), finding)
        .await
        .unwrap()
        .unwrap();
    assert!(copies.is_degraded());
    assert_eq!((copies.unseen, copies.repairable), (vec![], vec![]));
}

#[tokio::test(start_paused = true)]
async fn the_write_probe_fails_as_an_upload_would() {
    let network = Network::new(&["a", "b", "c"]);
    let probe = || network.gateway(1).check_writable(Keyspace::SHARED);
    let fill = |id| network.stores[&node(id)].set_limit(Some(0));
    network.down(node(2));
    probe().await.unwrap();
    assert_eq!(network.stores[&node(3)].digests().len(), 1, "it writes");
    hang_disk(&network, 3);
    assert!(matches!(probe().await, Err(Error::NoQuorum(_))));
    network.fault(node(3), Faults::default());
    fill(3);
    assert!(matches!(probe().await, Err(Error::NoQuorum(_))));
    fill(1);
    assert!(matches!(probe().await, Err(Error::Exhausted(_))));
}

/// Returns the number of `FindMissing` calls to nodes 2 and 3 since this function was last called.
fn lookups(network: &Network) -> [u64; 2] {
    let calls = [2, 3].map(|id| network.peers.calls(node(id), Verb::FindMissing));
    network.peers.reset_calls();
    calls
}

async fn replicated_blob(network: &Network) -> Digest {
    let digest = put_bytes(network.gateway(1), sample(1, 64)).await.unwrap();
    network.held_by(digest, 3).await;
    digest
}

#[tokio::test(start_paused = true)]
async fn lookups_ask_one_peer_and_share_a_renewal_on_the_other() {
    let network = Network::new(&["a", "b", "c"]);
    let digests = [replicated_blob(&network).await, Digest::of(b"absent")];
    let find = || network.gateway(1).find_missing(&digests, Lease::SHORT);
    for missing in futures::future::join_all((0..10).map(|_| find())).await {
        assert_eq!(missing.unwrap(), [1]);
    }
    assert_eq!(lookups(&network), [10, 0]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(lookups(&network), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_peer_is_avoided_until_it_recovers() {
    let network = Network::new(&["a", "b", "c"]);
    let digests = [replicated_blob(&network).await];
    let find = async || {
        let finding = network.gateway(1).find_missing(&digests, Lease::SHORT);
        let missing = timeout(Duration::from_millis(50), finding).await;
        assert!(missing.expect("it waits for the disk").unwrap().is_empty());
        lookups(&network)
    };
    hang_disk(&network, 2);
    assert_eq!(find().await, [1, 1]);
    assert_eq!(find().await, [0, 1]);
    network.peers.heal();
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(lookups(&network), [1, 0]);
    assert_eq!(find().await, [1, 0]);
}
