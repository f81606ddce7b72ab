//! Tests of uploads during which a cluster grows from one node to three.

use std::{sync::Arc, time::Duration};

use weir_core::{
    Digest,
    blob::{BlobStore, Put, SMALL_BLOB_BYTES, Verified},
    testing::sample,
};
use weir_metadata::{
    ClusterState,
    testing::states::{epoch_of, node},
};

use super::network::Network;

/// Returns a network in which node 1 owns everything, and the later state in which all three nodes
/// are owners.
fn network() -> (Network, Arc<ClusterState>) {
    let network = Network::with(&["a", "b", "c"], 1, 3, 2);
    let grown = epoch_of(&network.state, &[1, 2, 3]);
    (network, grown)
}

#[tokio::test(start_paused = true)]
async fn an_upload_is_answered_with_the_copies_of_the_grown_cluster() {
    // Upload once through the sole owner, and once through a node that owned nothing.
    for through in [1, 2] {
        let (network, grown) = network();
        let bytes = sample(through, 3 << 20);
        let digest = Digest::of(&bytes);
        let begun = network.gateway(through).put(digest).await.unwrap();
        let Put::Upload(mut upload) = begun else {
            panic!("nobody has it yet");
        };
        let first = bytes.slice(..1 << 20);
        let last = bytes.slice(1 << 20..);
        upload.write(first).await.unwrap();
        (1..=3).for_each(|id| network.show(id, &grown));
        upload.write(last).await.unwrap();
        upload.commit().await.unwrap();
        let holders = network.holders(digest);
        assert!(
            holders.len() >= 2,
            "through {through}: acknowledged by {holders:?}"
        );
    }
}

/// The owner rejects requests under the old epoch, and the gateway learns of the new one slightly
/// later.
#[tokio::test(start_paused = true)]
async fn a_gateway_that_hears_late_of_the_growth_counts_as_the_owner_does() {
    let (network, grown) = network();
    network.show(1, &grown);
    let blob = Verified::of(sample(1, SMALL_BLOB_BYTES as usize));
    let digest = blob.digest();
    let hearing = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        (2..=3).for_each(|id| network.show(id, &grown));
    };
    let (responses, ()) = tokio::join!(network.gateway(2).put_batch(vec![blob]), hearing);
    assert!(responses[0].is_ok(), "{responses:?}");
    let holders = network.holders(digest);
    assert!(holders.len() >= 2, "acknowledged by {holders:?}");
    assert!(holders.contains(&node(1)));
}
