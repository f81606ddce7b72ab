//! Tests that a preview counts each chunk once, and that an operator can see which chunks are
//! missing.

use weir_core::blob::{Lease, Verified, put_verified};

use super::*;
use crate::{
    chunking::{Chunked, ChunkingConfig},
    retention::rules::Rules,
};

#[tokio::test(start_paused = true)]
async fn a_survey_counts_shared_chunks_once_and_a_lost_chunk_is_reported() {
    const SIZE: u64 = 2 << 20;
    let cluster = Cluster::with_layer(1, |node| Arc::new(node.replicated));
    let config = ChunkingConfig::default();
    let state = cluster.consensus.state();
    let chunked = Chunked::new(Arc::clone(&cluster.blobs), state.clone(), config);
    let admin = RetentionAdmin::new(Arc::new(chunked.clone()), state);
    let mut images = Vec::new();
    let mut chunks = Vec::new();
    for name in ["a", "b"] {
        let bytes = [&sample(1, SIZE as usize - 1), name.as_bytes()].concat();
        let blob = Verified::of(bytes.into());
        let image = blob.digest();
        let put = chunked.put_chunked(image).await.unwrap();
        put_verified(put, blob).await.unwrap();
        let split = chunked.split(image, Lease::of(60)).await;
        chunks.extend(split.unwrap().unwrap());
        cluster.push(name, image, None).await;
        images.push(image);
    }

    let survey = admin.survey(&*cluster.consensus, Rules::default(), 0, |_| async {});
    let census = survey.await.unwrap().census();
    let distinct: u64 = BTreeSet::from_iter(&chunks)
        .iter()
        .map(|digest| digest.size)
        .sum();
    assert!(distinct < 2 * SIZE);
    assert_eq!(census.logical_bytes, 2 * SIZE);
    assert_eq!(census.deduplicated_bytes, distinct);

    cluster.evict(chunks[0]);
    let expected = ChunkStatus {
        chunks: chunks.len() as u64 / 2,
        missing: 1,
        unknown: 0,
    };
    assert_eq!(admin.chunk_status(images[0]).await.unwrap(), Some(expected));
    assert_eq!(admin.chunk_status(chunks[1]).await.unwrap(), None);
}
