//! Tests that reads of stored frames follow the same rules as plain reads.

use futures::TryStreamExt;
use weir_core::{
    Digest, Error,
    blob::{BlobStore, FRAME_BYTES, Frame},
    testing::frames::{compressible, damaged, put_compressed},
};
use weir_metadata::testing::states::node;

use super::network::Network;
use crate::testing::Faults;

const LEN: usize = 3 * FRAME_BYTES + 5_000;

/// Stores a compressed blob on nodes 2 and 3. Node 1 reads from node 2 first.
async fn remote_blob() -> (Network, Digest, Vec<Frame>) {
    let network = Network::new(&["a", "a", "b"]);
    let bytes = compressible(1, LEN);
    put_compressed(&network.stores[&node(3)], &bytes).await;
    let (digest, frames) = put_compressed(&network.stores[&node(2)], &bytes).await;
    assert!(frames.iter().all(Frame::is_compressed));
    (network, digest, frames)
}

async fn stream(network: &Network, digest: Digest) -> Result<Vec<Frame>, Error> {
    let frames = network.gateway(1).get_frames(digest).await?;
    frames.try_collect().await
}

async fn batch(network: &Network, digest: Digest) -> Result<Vec<Frame>, Error> {
    let gateway = network.gateway(1);
    gateway.get_frames_batch(&[digest]).await.remove(0)
}

#[tokio::test(start_paused = true)]
async fn frames_arrive_as_they_are_stored_also_past_a_silent_node() {
    for silent in [false, true] {
        let (network, digest, frames) = remote_blob().await;
        let faults = Faults {
            silent,
            ..Faults::default()
        };
        network.fault(node(2), faults);
        assert!(stream(&network, digest).await.unwrap() == frames);
        assert!(batch(&network, digest).await.unwrap() == frames);
    }
}

#[tokio::test(start_paused = true)]
async fn a_broken_stream_of_frames_continues_from_another_node() {
    let (network, digest, frames) = remote_blob().await;
    let faults = Faults {
        breaks_after: Some(FRAME_BYTES as u64 + 1),
        ..Faults::default()
    };
    network.fault(node(2), faults);
    let read = stream(&network, digest).await.unwrap();
    assert!(read[0] == frames[0] && !read[1].is_compressed());
    assert!(Frame::join(digest, read).unwrap() == compressible(1, LEN));
}

#[tokio::test(start_paused = true)]
async fn a_damaged_frame_is_never_passed_on() {
    let (_, _, frames) = remote_blob().await;
    for (damage, bad) in damaged(&frames) {
        let (network, digest, _) = remote_blob().await;
        network.stores[&node(2)].set_frames(digest, bad.clone());
        let read = stream(&network, digest).await.unwrap();
        assert!(read[0] == frames[0], "{damage}");
        assert!(Frame::join(digest, read).unwrap() == compressible(1, LEN));
        assert!(batch(&network, digest).await.unwrap() == frames, "{damage}");
        network.stores[&node(3)].set_frames(digest, bad);
        assert!(batch(&network, digest).await.is_err(), "{damage}");
    }
}

#[tokio::test(start_paused = true)]
async fn frames_are_absent_only_if_the_nodes_say_so() {
    let network = Network::new(&["a", "b", "c"]);
    let absent = Digest::of(b"absent");
    for is_certain in [true, false] {
        for read in [
            stream(&network, absent).await,
            batch(&network, absent).await,
        ] {
            let error = read.unwrap_err();
            assert_eq!(matches!(error, Error::NotFound(_)), is_certain, "{error}");
        }
        network.down(node(2));
        network.down(node(3));
    }
}
