use weir_core::{
    Digest, Error,
    blob::{BlobStore, Verified},
    testing::sample,
};
use weir_metadata::testing::states::{epoch_of, node};

use super::network::Network;
use crate::testing::{Faults, Verb};

fn blobs(seed: u64, count: u64, len: usize) -> Vec<Verified> {
    (seed..seed + count)
        .map(|seed| Verified::of(sample(seed, len)))
        .collect()
}

fn digests(blobs: &[Verified]) -> Vec<Digest> {
    blobs.iter().map(Verified::digest).collect()
}

#[tokio::test(start_paused = true)]
async fn each_owner_gets_one_message() {
    let network = Network::new(&["a", "b", "c", "d", "e"]);
    let batch = blobs(0, 200, 1_000);
    let responses = network.gateway(1).put_batch(batch.clone()).await;
    assert!(responses.iter().all(Result::is_ok));
    for digest in digests(&batch) {
        network.held_by(digest, 3).await;
    }
    for id in 2..=5 {
        assert_eq!(
            network.peers.calls(node(id), Verb::PutBatch),
            1,
            "node {id}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn messages_are_bounded() {
    let network = Network::new(&["a", "b", "c"]);
    let batch = blobs(0, 12, 1 << 20);
    let responses = network.gateway(1).put_batch(batch).await;
    assert!(responses.iter().all(Result::is_ok));
    assert_eq!(network.peers.calls(node(2), Verb::PutBatch), 4);
}

#[tokio::test(start_paused = true)]
async fn what_owners_cannot_take_goes_to_fallbacks_in_one_message_each() {
    let network = Network::new(&["a", "b", "c", "d", "e"]);
    for id in [2, 3] {
        network.down(node(id));
    }
    let batch = blobs(0, 100, 500);
    let responses = network.gateway(1).put_batch(batch.clone()).await;
    assert!(responses.iter().all(Result::is_ok), "{responses:?}");
    for digest in digests(&batch) {
        network.held_by(digest, 3).await;
    }
    for id in [4, 5] {
        // A node gets its own batch, and one more for each owner that was down.
        assert!(network.peers.calls(node(id), Verb::PutBatch) <= 5);
    }
    let read = network.gateway(4).get_batch(&digests(&batch)).await;
    assert!(read.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn below_a_quorum_each_blob_says_so() {
    let network = Network::new(&["a", "b", "c"]);
    network.down(node(2));
    network.fault(
        node(3),
        Faults {
            silent: true,
            ..Faults::default()
        },
    );
    let mut batch = blobs(0, 3, 500);
    batch.push(Verified::of(bytes::Bytes::new()));
    let responses = network.gateway(1).put_batch(batch).await;
    for response in &responses[..3] {
        let error = response.as_ref().unwrap_err();
        let text = error.to_string();
        assert!(matches!(error, Error::NoQuorum(_)), "{text}");
        assert!(
            text.contains("refused") && text.contains("no response"),
            "{text}"
        );
    }
    assert!(responses[3].is_ok(), "the empty blob needs nobody");
}

#[tokio::test(start_paused = true)]
async fn an_old_epoch_is_retried_under_the_new_one() {
    let network = Network::new(&["a", "b", "c", "d"]);
    let newer = epoch_of(&network.state, &[1, 2, 3]);
    (2..=4).for_each(|id| network.show(id, &newer));
    let batch = blobs(0, 50, 500);
    let (responses, ()) = tokio::join!(network.gateway(1).put_batch(batch.clone()), async {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        network.show(1, &newer);
    });
    assert!(responses.iter().all(Result::is_ok), "{responses:?}");
}

#[tokio::test(start_paused = true)]
async fn reads_are_grouped_and_go_on_where_a_node_lacks_or_fails() {
    let network = Network::new(&["a", "b", "c", "d", "e"]);
    let batch = blobs(0, 60, 700);
    network.gateway(1).put_batch(batch.clone()).await;
    for digest in digests(&batch) {
        network.held_by(digest, 3).await;
    }
    let mut wanted = digests(&batch);
    wanted.push(Digest::of(b"never stored"));
    network.stores[&node(1)].remove(wanted[0]);
    network.stores[&node(2)].remove(wanted[1]);
    network.peers.reset_calls();
    let read = network.gateway(1).get_batch(&wanted).await;
    assert!(read[..60].iter().all(Result::is_ok));
    assert!(matches!(read[60], Err(Error::NotFound(_))));
    for id in 2..=5 {
        assert!(network.peers.calls(node(id), Verb::GetBatch) <= 4);
    }
    network.down(node(2));
    network.fault(
        node(3),
        Faults {
            silent: true,
            ..Faults::default()
        },
    );
    let read = network.gateway(1).get_batch(&wanted).await;
    for (response, digest) in read[..60].iter().zip(&wanted) {
        assert_eq!(Digest::of(response.as_ref().unwrap()), *digest);
    }
    // Not every owner could be queried, so absence is not proven.
    assert!(
        matches!(read[60], Err(Error::NoQuorum(_))),
        "{:?}",
        read[60]
    );
}

#[tokio::test(start_paused = true)]
async fn a_burst_waits_for_the_owners_that_it_needs_and_for_no_other() {
    for (busy, max_seconds) in [(&[2, 3][..], 30), (&[3], 0)] {
        let network = Network::new(&["a", "b", "c"]);
        let faults = Faults {
            busy: std::time::Duration::from_secs(3),
            ..Faults::default()
        };
        busy.iter().for_each(|id| network.fault(node(*id), faults));
        // Send more bytes than may be in flight to one node.
        let batch = blobs(0, 1, 1 << 20);
        let burst = (0..100).map(|_| network.gateway(1).put_batch(batch.clone()));
        let since = tokio::time::Instant::now();
        for responses in futures::future::join_all(burst).await {
            assert!(responses[0].is_ok(), "{busy:?} busy: {responses:?}");
        }
        assert!(since.elapsed().as_secs() <= max_seconds, "{busy:?} busy");
    }
}
