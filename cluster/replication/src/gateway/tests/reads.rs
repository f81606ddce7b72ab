use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::StreamExt;
use tokio::time::Instant;
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, collect, put_bytes},
    testing::sample,
};
use weir_metadata::{
    ClusterState,
    testing::states::{epoch_of, node},
};

use super::network::Network;
use crate::{
    gateway::Replicated,
    testing::{Faults, Verb},
};

async fn read(gateway: &Replicated, digest: Digest) -> Result<Bytes, Error> {
    collect(gateway.get(digest, ByteRange::ALL).await?).await
}

/// Creates three nodes with a blob on nodes 2 and 3, to be read through node 1.
async fn away(len: usize) -> (Network, Digest, Bytes) {
    let network = Network::new(&["a", "a", "b"]);
    let bytes = sample(1, len);
    let digest = Digest::of(&bytes);
    for id in [2, 3] {
        put_bytes(&network.stores[&node(id)], bytes.clone())
            .await
            .unwrap();
    }
    (network, digest, bytes)
}

#[tokio::test(start_paused = true)]
async fn self_then_the_same_zone_then_the_others() {
    let (network, digest, bytes) = away(3 << 20).await;
    assert!(read(network.gateway(1), digest).await.unwrap() == bytes);
    assert_eq!(network.peers.calls(node(2), Verb::Get), 1);
    assert_eq!(network.peers.calls(node(3), Verb::Get), 0);
    let mut notes = network.gateway(1).take_lacking().unwrap();
    let note = notes.recv().await.unwrap();
    assert_eq!((note.owner, note.digest), (node(1), digest));
    put_bytes(&network.stores[&node(1)], bytes.clone())
        .await
        .unwrap();
    network.peers.reset_calls();
    assert!(read(network.gateway(1), digest).await.unwrap() == bytes);
    assert_eq!(network.peers.calls(node(2), Verb::Get), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stream_goes_on_from_another_replica_where_it_broke() {
    let (network, digest, bytes) = away(9 << 20).await;
    for faults in [
        Faults {
            breaks_after: Some(0),
            ..Faults::default()
        },
        Faults {
            breaks_after: Some(1),
            ..Faults::default()
        },
        Faults {
            breaks_after: Some(5_000_001),
            ..Faults::default()
        },
        Faults {
            ends_after: Some(5_000_001),
            ..Faults::default()
        },
        Faults {
            buffer_delay: Duration::from_secs(9),
            ..Faults::default()
        },
        Faults {
            silent: true,
            ..Faults::default()
        },
    ] {
        network.fault(node(2), faults);
        let got = read(network.gateway(1), digest).await;
        assert!(got.unwrap() == bytes, "{faults:?}");
        let range = ByteRange {
            offset: 1_000_003,
            length: 6 << 20,
        };
        let part = collect(network.gateway(1).get(digest, range).await.unwrap()).await;
        assert!(
            part.unwrap() == bytes.slice(1_000_003..1_000_003 + (6 << 20)),
            "{faults:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_dies_between_buffers_is_not_noticed() {
    let (network, digest, bytes) = away(6 << 20).await;
    let mut stream = network
        .gateway(1)
        .get(digest, ByteRange::ALL)
        .await
        .unwrap();
    let first = stream.next().await.unwrap().unwrap();
    network.down(node(2));
    let rest = collect(stream).await.unwrap();
    assert!([first, rest].concat() == bytes);
    // When the last replica also fails, the stream returns an error and ends.
    network.peers.heal();
    let mut stream = network
        .gateway(1)
        .get(digest, ByteRange::ALL)
        .await
        .unwrap();
    stream.next().await.unwrap().unwrap();
    network.down(node(2));
    network.down(node(3));
    let error = stream.next().await.unwrap().unwrap_err();
    assert!(matches!(error, Error::NoQuorum(_)), "{error}");
    assert!(stream.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn silence_starts_the_next_candidate_soon() {
    let (network, digest, bytes) = away(1000).await;
    network.fault(
        node(2),
        Faults {
            silent: true,
            ..Faults::default()
        },
    );
    let since = Instant::now();
    assert!(read(network.gateway(1), digest).await.unwrap() == bytes);
    assert!(
        since.elapsed() <= Duration::from_millis(250),
        "{:?}",
        since.elapsed()
    );
    // Of two nodes that respond, the slower one loses and its stream is dropped.
    let delay = Duration::from_millis(400);
    network.fault(
        node(2),
        Faults {
            delay,
            ..Faults::default()
        },
    );
    assert!(read(network.gateway(1), digest).await.unwrap() == bytes);
}

#[tokio::test(start_paused = true)]
async fn not_found_is_said_only_when_it_is_true() {
    let network = Network::new(&["a", "b", "c", "d", "e"]);
    let digest = Digest::of(b"never stored");
    let gateway = network.gateway(1);
    let error = read(gateway, digest).await.unwrap_err();
    assert!(matches!(error, Error::NotFound(_)), "{error}");
    let owner = network.other_owners(digest)[0];
    network.down(owner);
    let error = read(gateway, digest).await.unwrap_err();
    assert!(matches!(error, Error::NoQuorum(_)), "{error}");
    assert!(error.to_string().contains(&owner.to_string()), "{error}");
    // Absence is still certain with one fallback replica down, but two could hold a write quorum.
    network.peers.heal();
    let fallbacks = network.view().fallbacks(digest);
    let away: Vec<_> = fallbacks.into_iter().filter(|id| *id != node(1)).collect();
    network.down(away[0]);
    let error = read(gateway, digest).await.unwrap_err();
    assert!(matches!(error, Error::NotFound(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_blob_whose_owner_left_for_good_may_be_at_a_fallback_that_is_away() {
    let network = Network::new(&["a", "b", "c", "d", "e", "f"]);
    let mut without = ClusterState::clone(&epoch_of(&network.state, &[1, 2, 3, 4, 5]));
    without.members.remove(&node(6));
    network.show(1, &Arc::new(without));
    let view = network.gateway(1).view();
    // The blob's write quorum was node 6 and a fallback replica, because its other owners were
    // down.
    let (bytes, fallback) = (0..)
        .map(|seed| sample(seed, 100))
        .find_map(|bytes| {
            let digest = Digest::of(&bytes);
            let [new, old] = view.placements() else {
                panic!("two epochs live")
            };
            let owns = |id| [new, old].map(|p| p.owners(digest.slot()).any(|owner| owner == id));
            let fallback = (2..6).map(node).find(|id| owns(*id) == [false, false]);
            fallback.filter(|_| owns(node(6))[1]).map(|id| (bytes, id))
        })
        .expect("some blob has such holders");
    let digest = put_bytes(&network.stores[&fallback], bytes.clone())
        .await
        .unwrap();
    network.down(fallback);
    let gateway = network.gateway(1);
    let error = read(gateway, digest).await.unwrap_err();
    assert!(matches!(error, Error::NoQuorum(_)), "{error}");
    let error = gateway.get_batch(&[digest]).await.remove(0).unwrap_err();
    assert!(matches!(error, Error::NoQuorum(_)), "{error}");
    network.peers.heal();
    assert!(read(gateway, digest).await.unwrap() == bytes);
}

#[tokio::test(start_paused = true)]
async fn a_minority_still_reads_what_it_has() {
    let (network, digest, bytes) = away(3 << 20).await;
    network.down(node(1));
    network.down(node(3));
    assert!(read(network.gateway(2), digest).await.unwrap() == bytes);
    let absent = read(network.gateway(2), Digest::of(b"elsewhere"))
        .await
        .unwrap_err();
    assert!(matches!(absent, Error::NoQuorum(_)), "{absent}");
}

#[tokio::test(start_paused = true)]
async fn what_has_not_moved_yet_is_read_from_former_owners() {
    let network = Network::with(&["a", "b", "c", "d", "e", "f"], 3, 3, 2);
    let mut digests = Vec::new();
    for seed in 0..30 {
        digests.push(
            put_bytes(network.gateway(1), sample(seed, 900))
                .await
                .unwrap(),
        );
    }
    for digest in &digests {
        network.held_by(*digest, 3).await;
    }
    // All owners change in one epoch.
    network.show(5, &epoch_of(&network.state, &[4, 5, 6]));
    let gateway = network.gateway(5);
    for digest in &digests {
        assert_eq!(Digest::of(&read(gateway, *digest).await.unwrap()), *digest);
    }
    let read = gateway.get_batch(&digests).await;
    assert!(read.iter().all(Result::is_ok));
    // Only the current owners can confirm that a blob is present.
    let missing = gateway
        .find_missing(&digests, weir_core::blob::Lease::SHORT)
        .await
        .unwrap();
    assert_eq!(missing.len(), digests.len());
}

#[tokio::test(start_paused = true)]
async fn a_damaged_copy_is_passed_over_and_noted() {
    let (network, digest, bytes) = away(3 << 20).await;
    put_bytes(&network.stores[&node(1)], bytes.clone())
        .await
        .unwrap();
    network.stores[&node(1)].remove(digest);
    let faults = Faults {
        corrupt: true,
        ..Faults::default()
    };
    network.fault(node(2), faults);
    assert!(read(network.gateway(1), digest).await.unwrap() == bytes);
    let mut notes = network.gateway(1).take_lacking().unwrap();
    let noted = [notes.recv().await.unwrap(), notes.recv().await.unwrap()];
    assert_eq!(noted.map(|note| note.owner), [node(1), node(2)]);
    let batch = network.gateway(1).get_batch(&[digest]).await;
    assert!(*batch[0].as_ref().unwrap() == bytes);
    assert!(network.gateway(1).take_lacking().is_none(), "taken once");
    // A damaged copy does not prove absence.
    network.stores[&node(3)].remove(digest);
    let error = read(network.gateway(1), digest).await.unwrap_err();
    assert!(matches!(error, Error::NoQuorum(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn what_a_newer_epoch_put_on_new_owners_is_found_by_an_old_view() {
    let network = Network::with(&["a", "b", "c", "d", "e", "f"], 3, 3, 2);
    let newer = epoch_of(&network.state, &[4, 5, 6]);
    network.show(5, &newer);
    let digest = put_bytes(network.gateway(5), sample(1, 500)).await.unwrap();
    network.held_by(digest, 3).await;
    let gateway = network.gateway(1);
    assert_eq!(Digest::of(&read(gateway, digest).await.unwrap()), digest);
    assert!(gateway.get_batch(&[digest]).await[0].is_ok());
}

/// A node has such a view while it replays the log after joining, or when it returns after others
/// have joined.
#[tokio::test(start_paused = true)]
async fn a_view_that_does_not_know_the_owners_reports_no_miss() {
    let network = Network::new(&["a", "b", "c", "d", "e", "f"]);
    let mut old = ClusterState::clone(&network.state);
    old.members.retain(|id, _| id.0 <= 3);
    old.epochs[0].nodes.retain(|id, _| id.0 <= 3);
    let old = Arc::new(old);
    let newer = epoch_of(&network.state, &[4, 5, 6]);
    (2..=6).for_each(|id| network.show(id, &newer));
    let moved = put_bytes(network.gateway(5), sample(1, 500)).await.unwrap();
    let stayed = put_bytes(&network.stores[&node(2)], sample(2, 500));
    let stayed = stayed.await.unwrap();
    let absent = Digest::of(b"never stored");
    let gateway = network.gateway(1);
    let outcomes = async |digest: Digest| {
        let batch = [absent, digest];
        let (one, mut batch, size) = tokio::join!(
            read(gateway, digest),
            gateway.get_batch(&batch),
            gateway.size_of(digest.into())
        );
        let size = size.and_then(|size| size.ok_or(Error::NotFound(digest)));
        [one.map(drop), batch.remove(1).map(drop), size.map(drop)].map(|result| match result {
            Ok(()) => "hit",
            Err(Error::NotFound(_)) => "miss",
            Err(Error::NoQuorum(_)) => "unavailable",
            Err(error) => panic!("{error}"),
        })
    };
    for (digest, with_old_view, with_newer_view) in [
        (moved, "unavailable", "hit"),
        (stayed, "hit", "hit"),
        (absent, "unavailable", "miss"),
    ] {
        network.show(1, &old);
        assert_eq!(outcomes(digest).await, [with_old_view; 3]);
        let (found, ()) = tokio::join!(outcomes(digest), async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            network.show(1, &newer);
        });
        assert_eq!(found, [with_newer_view; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_hangs_delays_no_second_miss() {
    let network = Network::new(&["a", "b", "c", "d", "e", "f"]);
    let digest = Digest::of(b"never stored");
    let fallbacks = network.view().fallbacks(digest);
    let hanging = fallbacks.into_iter().find(|id| *id != node(1)).unwrap();
    let silent = true;
    network.fault(
        hanging,
        Faults {
            silent,
            ..Faults::default()
        },
    );
    let gateway = network.gateway(1);
    let first = gateway.get_batch(&[digest]).await;
    assert!(matches!(first[..], [Err(Error::NotFound(_))]), "{first:?}");
    let since = Instant::now();
    let second = gateway.get_batch(&[digest]).await;
    assert!(
        matches!(second[..], [Err(Error::NotFound(_))]),
        "{second:?}"
    );
    assert!(
        since.elapsed() < Duration::from_millis(300),
        "{:?}",
        since.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn size_of_finds_any_copy_and_reports_absence_only_when_certain() {
    let network = Network::with(&["a", "b", "c", "d", "e"], 5, 3, 2);
    for seed in 0..50 {
        let bytes = sample(seed, 100);
        let digest = Digest::of(&bytes);
        let view = network.view();
        let owners: Vec<_> = view.owners(digest).collect();
        let fallbacks = view.fallbacks(digest);
        for holder in [owners[0], owners[2], fallbacks[0]] {
            let store = &network.stores[&holder];
            put_bytes(store, bytes.clone()).await.unwrap();
            for gateway in 1..=5 {
                let found = network.gateway(gateway).size_of(digest.into()).await;
                assert_eq!(found.unwrap(), Some(100), "{holder} through {gateway}");
            }
            store.remove(digest);
        }
        let absent = network.gateway(1).size_of(digest.into()).await;
        assert_eq!(absent.unwrap(), None);
        let Some(other) = owners.iter().find(|owner| **owner != node(1)) else {
            continue;
        };
        network.down(*other);
        let outcome = network.gateway(1).size_of(digest.into()).await;
        assert!(matches!(outcome, Err(Error::NoQuorum(_))), "{outcome:?}");
        network.peers.heal();
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_replica_may_pause_between_buffers() {
    let (network, digest, bytes) = away(3 << 20).await;
    network.down(node(3));
    let slow = Faults {
        buffer_delay: Duration::from_secs(3),
        ..Faults::default()
    };
    network.fault(node(2), slow);
    assert!(read(network.gateway(1), digest).await.unwrap() == bytes);
}

#[tokio::test(start_paused = true)]
async fn an_own_disk_that_hangs_holds_up_no_batch() {
    let (network, digest, bytes) = away(1000).await;
    network.stores[&node(1)].hang_batch_reads();
    let gateway = network.gateway(1);
    let since = Instant::now();
    assert!(gateway.get_batch(&[digest]).await.remove(0).unwrap() == bytes);
    let took = since.elapsed();
    assert!(took < Duration::from_secs(5), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_busy_disk_neither_fails_a_read_nor_makes_another_node_repeat_it() {
    let (network, digest, bytes) = away(1000).await;
    network.stores[&node(2)].set_busy(Duration::from_secs(40));
    for id in [1, 2] {
        let gateway = network.gateway(id);
        assert!(gateway.get_batch(&[digest]).await.remove(0).unwrap() == bytes);
        assert!(read(gateway, digest).await.unwrap() == bytes);
        let repeated = [Verb::GetBatch, Verb::Get].map(|verb| network.peers.calls(node(3), verb));
        assert_eq!(repeated, [0, 0], "through node {id}");
    }
}

mod long {
    use super::*;

    /// The cost is measured in round trips, each of which takes a tenth of a second here.
    #[tokio::test(start_paused = true)]
    #[ignore = "long"]
    async fn a_blob_that_does_not_exist_costs_the_same_in_any_cluster() {
        for nodes in [5, 40] {
            let zones = ["a", "b", "c", "d"].into_iter().cycle();
            let network = Network::new(&zones.take(nodes).collect::<Vec<_>>());
            let delay = Duration::from_millis(100);
            for id in 2..=nodes as u64 {
                network.fault(
                    node(id),
                    Faults {
                        delay,
                        ..Faults::default()
                    },
                );
            }
            let absent = (0..100_u64).map(|seed| Digest::of(&seed.to_be_bytes()));
            let absent: Vec<_> = absent.collect();
            let since = Instant::now();
            let responses = network.gateway(1).get_batch(&absent).await;
            let round_trips = since.elapsed().as_millis() / delay.as_millis();
            let is_miss = |response: &_| matches!(response, Err(Error::NotFound(_)));
            assert!(responses.iter().all(is_miss), "{responses:?}");
            // One round trip for each of the three owners, and one for all other nodes.
            assert_eq!(round_trips, 4, "with {nodes} nodes");
        }
    }
}
