use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::Instant};
use weir_core::{
    Digest, Error, NodeId,
    blob::{BlobStore, ByteRange, Lease, Put, STREAM_BUFFER_BYTES, Verified, collect},
    testing::sample,
};
use weir_metadata::{
    ClusterState,
    placement::view::View,
    testing::states::{epoch_of, node},
};

use super::network::Network;
use crate::{
    gateway::{FINISHING_BYTES, MissingReplica, Replicated},
    testing::Faults,
};

const LARGE: usize = 24 << 20;

/// Uploads a blob as a stream, regardless of its size.
pub(super) async fn upload(gateway: &Replicated, bytes: &bytes::Bytes) -> Result<(), Error> {
    let Put::Upload(mut upload) = gateway.put(Digest::of(bytes)).await? else {
        return Ok(());
    };
    let mut rest = bytes.clone();
    while !rest.is_empty() {
        upload
            .write(rest.split_to(rest.len().min(STREAM_BUFFER_BYTES)))
            .await?;
    }
    upload.commit().await
}

async fn read(gateway: &Replicated, digest: Digest) -> Result<bytes::Bytes, Error> {
    collect(gateway.get(digest, ByteRange::ALL).await?).await
}

fn owners(network: &Network, digest: Digest) -> Vec<NodeId> {
    network.view().owners(digest).collect()
}

#[tokio::test(start_paused = true)]
async fn a_quorum_is_enough_and_a_minority_is_not() {
    for zones in [["a", "b", "c"], ["a", "a", "a"]] {
        let network = Network::new(&zones);
        network.down(node(2));
        let bytes = sample(1, 2 << 20);
        upload(network.gateway(1), &bytes).await.unwrap();
        assert_eq!(network.holders(Digest::of(&bytes)), [node(1), node(3)]);
        network.down(node(3));
        let bytes = sample(2, 2 << 20);
        let error = upload(network.gateway(1), &bytes).await.unwrap_err();
        let text = error.to_string();
        assert!(matches!(error, Error::NoQuorum(_)), "{text}");
        for down in [node(2), node(3)] {
            assert!(
                text.contains(&format!("{down}: connection refused")),
                "{text}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn two_copies_in_one_zone_are_no_quorum_while_another_zone_lives() {
    let network = Network::new(&["a", "a", "b"]);
    let slow = Faults {
        delay: Duration::from_millis(900),
        ..Faults::default()
    };
    network.fault(node(3), slow);
    for len in [100, 3 << 20] {
        let bytes = sample(1, len);
        upload(network.gateway(1), &bytes).await.unwrap();
        assert!(network.holders(Digest::of(&bytes)).contains(&node(3)));
        let small = sample(2, len.min(1 << 20));
        let batch = vec![Verified::of(small.clone())];
        assert!(network.gateway(1).put_batch(batch).await[0].is_ok());
        assert!(network.holders(Digest::of(&small)).contains(&node(3)));
    }
}

/// Calls queue up under heavy load, and short deadlines would fail builds.
#[tokio::test(start_paused = true)]
async fn busy_owners_are_waited_for() {
    let network = Network::new(&["a", "b", "c", "a"]);
    let busy = Faults {
        busy: Duration::from_secs(20),
        ..Faults::default()
    };
    (1..=4).for_each(|id| network.fault(node(id), busy));
    for (seed, len) in [(1, 900), (2, 3 << 20)] {
        let bytes = sample(seed, len);
        let digest = Digest::of(&bytes);
        let gateway = network.gateway(1);
        upload(gateway, &bytes).await.unwrap();
        network.held_by(digest, 3).await;
        let missing = gateway.find_missing(&[digest], Lease::SHORT).await;
        assert!(missing.unwrap().is_empty());
        let stranger = (1..=4).find(|id| !owners(&network, digest).contains(&node(*id)));
        let stranger = network.gateway(stranger.unwrap());
        assert_eq!(read(stranger, digest).await.unwrap(), bytes);
        assert!(stranger.get_batch(&[digest]).await[0].is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn fallbacks_take_what_owners_cannot_and_are_found() {
    let network = Network::new(&["a", "b", "c", "a", "b", "c"]);
    for seed in 0..20 {
        let bytes = sample(seed, 1 << 20);
        let digest = Digest::of(&bytes);
        let owners = owners(&network, digest);
        for owner in &owners {
            network.down(*owner);
        }
        let gateway = (1..).find(|id| !owners.contains(&node(*id))).unwrap();
        upload(network.gateway(gateway), &bytes).await.unwrap();
        network.held_by(digest, 3).await;
        assert!(
            network
                .holders(digest)
                .iter()
                .all(|node| !owners.contains(node))
        );
        // Read while the owners are still down, and again once they are back without the blob.
        assert!(read(network.gateway(gateway), digest).await.unwrap() == bytes);
        network.peers.heal();
        for id in 1..=6 {
            assert!(
                read(network.gateway(id), digest).await.unwrap() == bytes,
                "gateway {id}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_dies_in_a_small_upload_is_replaced() {
    let network = Network::new(&["a", "b", "c", "d"]);
    let bytes = sample(9, 3 << 20);
    let digest = Digest::of(&bytes);
    for owner in network.other_owners(digest) {
        let breaks_after = Some(1_500_000);
        network.fault(
            owner,
            Faults {
                breaks_after,
                ..Faults::default()
            },
        );
    }
    // Everything sent is still buffered, but at most one other node is available.
    let outcome = upload(network.gateway(1), &bytes).await;
    let healthy = 4 - network.other_owners(digest).len();
    assert_eq!(
        outcome.is_ok(),
        healthy >= 2,
        "{outcome:?}, {healthy} healthy"
    );
    let victim = network.other_owners(digest)[0];
    network.peers.heal();
    let breaks_after = Some(1_500_000);
    network.fault(
        victim,
        Faults {
            breaks_after,
            ..Faults::default()
        },
    );
    upload(network.gateway(1), &bytes).await.unwrap();
    network.held_by(digest, 3).await;
    assert!(!network.holders(digest).contains(&victim));
}

#[tokio::test(start_paused = true)]
async fn a_slow_owner_does_not_slow_an_upload() {
    let network = Network::new(&["a", "b", "c"]);
    let buffer_delay = Duration::from_secs(5);
    network.fault(
        node(2),
        Faults {
            buffer_delay,
            ..Faults::default()
        },
    );
    let bytes = sample(5, LARGE);
    let since = Instant::now();
    upload(network.gateway(1), &bytes).await.unwrap();
    // The clock is paused, so only deliberate waits take time.
    assert!(
        since.elapsed() < Duration::from_secs(1),
        "{:?}",
        since.elapsed()
    );
    assert_eq!(network.holders(Digest::of(&bytes)), [node(1), node(3)]);
    let mut notes = network.gateway(1).take_lacking().unwrap();
    assert_eq!(notes.recv().await.unwrap().owner, node(2));
}

#[tokio::test(start_paused = true)]
async fn a_straggler_within_bounds_finishes_behind_the_answer() {
    let network = Network::new(&["a", "b", "c"]);
    let buffer_delay = Duration::from_secs(3);
    network.fault(
        node(2),
        Faults {
            buffer_delay,
            ..Faults::default()
        },
    );
    let bytes = sample(6, 3 << 20);
    let since = Instant::now();
    upload(network.gateway(1), &bytes).await.unwrap();
    assert!(since.elapsed() < Duration::from_secs(1));
    network.held_by(Digest::of(&bytes), 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_straggler_that_is_given_up_behind_the_answer_is_reported_to_repair() {
    // Either other uploads use the whole memory budget, or the last three buffers take too long.
    for (taken_bytes, wait_seconds) in [(FINISHING_BYTES, 0), (0, 61)] {
        let network = Network::new(&["a", "b", "c"]);
        let buffer_delay = Duration::from_secs(25);
        network.fault(
            node(2),
            Faults {
                buffer_delay,
                ..Faults::default()
            },
        );
        let gateway = network.gateway(1);
        gateway.gateway.finishing.forget_permits(taken_bytes);
        let bytes = sample(6, 3 << 20);
        upload(gateway, &bytes).await.unwrap();
        tokio::time::sleep(Duration::from_secs(wait_seconds)).await;
        let owner = node(2);
        let digest = Digest::of(&bytes);
        let mut notes = gateway.take_lacking().unwrap();
        assert_eq!(notes.try_recv(), Ok(MissingReplica { owner, digest }));
        assert!(notes.try_recv().is_err(), "the others have it");
    }
}

#[tokio::test(start_paused = true)]
async fn silence_at_the_start_delays_nobody() {
    let network = Network::new(&["a", "b", "c"]);
    network.fault(
        node(3),
        Faults {
            silent: true,
            ..Faults::default()
        },
    );
    let bytes = sample(7, 6 << 20);
    let since = Instant::now();
    upload(network.gateway(1), &bytes).await.unwrap();
    assert!(
        since.elapsed() < Duration::from_secs(1),
        "{:?}",
        since.elapsed()
    );
    network.fault(
        node(2),
        Faults {
            silent: true,
            ..Faults::default()
        },
    );
    let error = upload(network.gateway(1), &sample(8, 100))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("no response"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_quorum_of_owners_that_have_it_is_present() {
    let network = Network::new(&["a", "b", "c"]);
    let bytes = sample(10, 2 << 20);
    let digest = Digest::of(&bytes);
    for id in [2, 3] {
        weir_core::blob::put_bytes(&network.stores[&node(id)], bytes.clone())
            .await
            .unwrap();
    }
    assert!(matches!(
        network.gateway(1).put(digest).await.unwrap(),
        Put::Present
    ));
    network.stores[&node(3)].remove(digest);
    assert!(matches!(
        network.gateway(1).put(digest).await.unwrap(),
        Put::Upload(_)
    ));
    upload(network.gateway(1), &bytes).await.unwrap();
    network.held_by(digest, 3).await;
}

#[tokio::test(start_paused = true)]
async fn bytes_that_do_not_match_are_the_clients_error() {
    let network = Network::new(&["a", "b", "c"]);
    let digest = Digest::of(&sample(11, 1000));
    for down in [false, true] {
        if down {
            network.down(node(2));
        }
        let Put::Upload(mut upload) = network.gateway(1).put(digest).await.unwrap() else {
            panic!("present though never stored");
        };
        upload.write(sample(12, 1000)).await.unwrap();
        let error = upload.commit().await.unwrap_err();
        assert!(matches!(error, Error::Mismatch { .. }), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_whose_response_is_lost_is_indeterminate() {
    let network = Network::new(&["a", "b", "c"]);
    for id in [2, 3] {
        let loses_answers = true;
        network.fault(
            node(id),
            Faults {
                loses_answers,
                ..Faults::default()
            },
        );
    }
    let error = upload(network.gateway(1), &sample(13, 5000))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::NoQuorum(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_old_epoch_is_retried_under_the_new_one() {
    let network = Network::new(&["a", "b", "c", "d"]);
    let newer = epoch_of(&network.state, &[1, 2, 3]);
    (2..=4).for_each(|id| network.show(id, &newer));
    let bytes = sample(14, 3000);
    let digest = Digest::of(&bytes);
    let error = upload(network.gateway(1), &bytes).await.unwrap_err();
    assert!(
        error.to_string().contains("epoch 1 is out of date"),
        "{error}"
    );
    let (outcome, ()) = tokio::join!(upload(network.gateway(1), &bytes), async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        network.show(1, &newer);
    });
    outcome.unwrap();
    network.held_by(digest, 3).await;
    for id in 1..=3 {
        assert!(network.holders(digest).contains(&node(id)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_just_started_waits_for_its_first_view() {
    let network = Network::new(&["a", "b", "c"]);
    let mut before = ClusterState::clone(&network.state);
    before.epochs.clear();
    let view = |state: &Arc<ClusterState>| Arc::new(View::from_state(node(1), state, None));
    let (views, seen) = watch::channel(view(&Arc::new(before)));
    let local = Arc::new(network.stores[&node(1)].clone());
    let peers = Arc::new(network.peers.clone());
    let gateway = Replicated::new(node(1), local, peers, seen);
    let bytes = sample(16, 3000);
    let digest = Digest::of(&bytes);
    let queried = async {
        upload(&gateway, &bytes).await.unwrap();
        let missing = gateway.find_missing(&[digest], Lease::SHORT).await;
        assert!(missing.unwrap().is_empty());
    };
    tokio::join!(queried, async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        views.send_replace(view(&network.state));
    });
}

#[tokio::test(start_paused = true)]
async fn an_own_copy_that_comes_behind_a_new_epoch_does_not_count() {
    // One copy of each blob; node 1 owns it until node 2 alone owns everything.
    let network = Network::with(&["a", "b"], 2, 1, 1);
    let next = epoch_of(&network.state, &[2]);
    let view = network.view();
    let bytes = (1..)
        .map(|seed| sample(seed, 3 << 20))
        .find(|bytes| view.owns(node(1), Digest::of(bytes)))
        .unwrap();
    let digest = Digest::of(&bytes);
    let Put::Upload(mut upload) = network.gateway(1).put(digest).await.unwrap() else {
        panic!("nobody has it yet");
    };
    for buffer in bytes.chunks(STREAM_BUFFER_BYTES) {
        upload.write(bytes.slice_ref(buffer)).await.unwrap();
    }
    network.show(1, &next);
    network.show(2, &next);
    upload.commit().await.unwrap();
    let holders = network.holders(digest);
    assert!(holders.contains(&node(2)), "acknowledged by {holders:?}");
}

#[tokio::test(start_paused = true)]
async fn dropping_an_upload_leaves_nothing() {
    let network = Network::new(&["a", "b", "c"]);
    let bytes = sample(15, 2 << 20);
    let digest = Digest::of(&bytes);
    let Put::Upload(mut upload) = network.gateway(1).put(digest).await.unwrap() else {
        panic!("present though never stored");
    };
    upload.write(bytes.clone()).await.unwrap();
    drop(upload);
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert!(network.holders(digest).is_empty());
}

/// A client may send each byte in a message that occupies megabytes.
#[tokio::test(start_paused = true)]
async fn small_pieces_do_not_keep_their_messages_in_memory() {
    let network = Network::new(&["a", "b", "c"]);
    let bytes = sample(17, 2 << 20);
    let digest = Digest::of(&bytes);
    let Put::Upload(mut upload) = network.gateway(1).put(digest).await.unwrap() else {
        panic!("present though never stored");
    };
    upload.write(bytes.slice(..1)).await.unwrap();
    assert!(bytes.is_unique(), "one byte holds all of its message");
    upload
        .write(bytes.slice(1..STREAM_BUFFER_BYTES))
        .await
        .unwrap();
    for piece in bytes[STREAM_BUFFER_BYTES..].chunks(10_000) {
        upload.write(bytes.slice_ref(piece)).await.unwrap();
    }
    upload.commit().await.unwrap();
    assert!(read(network.gateway(2), digest).await.unwrap() == bytes);
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn every_owner_gets_its_copy_and_nobody_else() {
        let network = Network::new(&["a", "b", "c", "a", "b"]);
        for seed in 0..20 {
            let bytes = sample(seed, 3 << 20);
            let digest = Digest::of(&bytes);
            upload(network.gateway(1), &bytes).await.unwrap();
            network.held_by(digest, 3).await;
            let mut expected = owners(&network, digest);
            expected.sort_unstable();
            assert_eq!(network.holders(digest), expected);
        }
    }

    /// A zone fails, first with one node and then with three. The remaining nodes accept and
    /// confirm uploads, and stop waiting for the dead nodes once they have detected them.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_zone_that_is_gone_stops_no_upload() {
        let away = |silent: bool| Faults {
            down: !silent,
            silent,
            ..Faults::default()
        };
        for zones in [&["a", "a", "b"][..], &["a", "a", "a", "b", "b", "b"]] {
            for silent in [false, true] {
                let network = Network::new(zones);
                let gone = (1..).zip(zones).filter(|(_, zone)| **zone == "b");
                gone.for_each(|(id, _)| network.fault(node(id), away(silent)));
                for seed in 0..12 {
                    let since = Instant::now();
                    let bytes = sample(seed, if seed % 2 == 0 { 3 << 20 } else { 900 });
                    let gateway = network.gateway(1 + seed % 2);
                    upload(gateway, &bytes).await.unwrap();
                    let small = Verified::of(sample(100 + seed, 900));
                    let queried = [Digest::of(&bytes), small.digest()];
                    assert!(gateway.put_batch(vec![small]).await[0].is_ok());
                    let missing = gateway.find_missing(&queried, Lease::SHORT).await.unwrap();
                    assert!(missing.is_empty(), "{zones:?} {silent} {seed}: {missing:?}");
                    let limit = if seed < 2 { 20_000 } else { 100 };
                    let took = since.elapsed().as_millis();
                    assert!(took < limit, "{zones:?} {silent} {seed}: {took} ms");
                    if seed == 1 {
                        tokio::time::sleep(Duration::from_secs(15)).await;
                    }
                }
                // The zone is back, so new copies span zones again. Blobs whose copies do not are
                // reported missing until they do.
                network.peers.heal();
                // A probe that gets no response delays the next one for this long.
                tokio::time::sleep(Duration::from_secs(7)).await;
                let old = Digest::of(&sample(0, 3 << 20));
                let new = sample(500, 3 << 20);
                upload(network.gateway(1), &new).await.unwrap();
                let queried = [old, Digest::of(&new)];
                let missing = network
                    .gateway(1)
                    .find_missing(&queried, Lease::SHORT)
                    .await;
                assert_eq!(missing.unwrap(), [0], "{zones:?} {silent}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn an_owner_that_dies_in_a_large_upload_is_done_without() {
        let network = Network::new(&["a", "b", "c"]);
        let bytes = sample(3, LARGE);
        let breaks_after = Some(20 << 20);
        network.fault(
            node(2),
            Faults {
                breaks_after,
                ..Faults::default()
            },
        );
        upload(network.gateway(1), &bytes).await.unwrap();
        network.held_by(Digest::of(&bytes), 2).await;
        network.fault(
            node(3),
            Faults {
                breaks_after,
                ..Faults::default()
            },
        );
        let error = upload(network.gateway(1), &sample(4, LARGE))
            .await
            .unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)), "{error}");
    }
}
