//! Tests of compressed frames between nodes: how many bytes are sent, and how damage is handled.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures::TryStreamExt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};
use weir_core::{
    blob::Frame,
    testing::frames::{compressible, damaged, put_compressed},
};

use super::*;

/// Sizes of a blob that is sent in a batch, and of one that is streamed.
const SIZES: [usize; 2] = [600_000, 2_500_000];

/// Puts a relay in front of a node, and returns its counter of bytes in both directions.
async fn count_traffic(states: &watch::Sender<Arc<ClusterState>>, id: u64) -> Arc<AtomicUsize> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut state = ClusterState::clone(&states.borrow());
    let member = state.members.get_mut(&NodeId(id)).unwrap();
    let relay = listener.local_addr().unwrap().to_string();
    let target = std::mem::replace(&mut member.peer_address, relay);
    states.send_replace(Arc::new(state));
    let bytes = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&bytes);
    tokio::spawn(async move {
        while let Ok((caller, _)) = listener.accept().await {
            let node = TcpStream::connect(&target).await.unwrap();
            let caller = caller.into_split();
            let node = node.into_split();
            tokio::spawn(forward(caller.0, node.1, Arc::clone(&counted)));
            tokio::spawn(forward(node.0, caller.1, Arc::clone(&counted)));
        }
    });
    bytes
}

async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, bytes: Arc<AtomicUsize>) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        bytes.fetch_add(len, Ordering::SeqCst);
        if to.write_all(&buffer[..len]).await.is_err() {
            return;
        }
    }
}

#[tokio::test]
async fn reads_carry_stored_frames_only_on_request() {
    let (nodes, states) = start().await;
    let traffic = count_traffic(&states, 2).await;
    let peers = &nodes[&1].peers;
    let source = NodeId(2);
    let store = peers.store(source, Epoch(1));
    let bytes = compressible(1, SIZES[0]);
    let (digest, frames) = put_compressed(&nodes[&2].store, &bytes).await;

    let stream = store.get_frames(digest).await.unwrap();
    assert!(stream.try_collect::<Vec<_>>().await.unwrap() == frames);
    assert!(store.get_frames_batch(&[digest]).await.remove(0).unwrap() == frames);
    let stream = peers.read(source, digest).await.unwrap();
    assert!(collect(stream).await.unwrap() == bytes);
    let mut batch = peers.read_batch(source, &[digest]).await.unwrap();
    assert!(batch.remove(0).unwrap() == bytes);
    let of_four_reads = traffic.swap(0, Ordering::SeqCst);
    assert!(of_four_reads < bytes.len() * 3 / 2, "{of_four_reads}");

    // These are the requests of the previous release.
    let stream = store.get(digest, ByteRange::ALL).await.unwrap();
    assert!(collect(stream).await.unwrap() == bytes);
    assert!(store.get_batch(&[digest]).await.remove(0).unwrap() == bytes);
    assert!(traffic.load(Ordering::SeqCst) > 2 * bytes.len());
}

#[tokio::test]
async fn damaged_frames_are_rejected_by_their_receiver() {
    let (nodes, _states) = start().await;
    let peers = &nodes[&1].peers;
    let bytes = compressible(1, SIZES[0]);
    let (digest, frames) = put_compressed(&nodes[&2].store, &bytes).await;
    for (damage, bad) in damaged(&frames) {
        nodes[&2].store.set_frames(digest, bad.clone());
        let streamed = collect(peers.read(NodeId(2), digest).await.unwrap()).await;
        let mut read = peers.read_batch(NodeId(2), &[digest]).await.unwrap();
        let blobs = vec![(Verified::of(bytes.clone()), bad.clone())];
        let mut written = peers.put_compressed(NodeId(3), Epoch(1), blobs).await;
        let uploaded = async {
            let mut upload = begin(peers, 3, digest).await;
            upload.write_compressed(bytes.clone(), &bad).await?;
            upload.commit().await
        };
        let reads = [streamed.err(), read.remove(0).err()];
        let writes = [written.remove(0).err(), uploaded.await.err()];
        for error in reads.into_iter().chain(writes) {
            let is_corrupt = matches!(error, Some(Error::Corrupt(_)));
            assert!(is_corrupt, "{damage}: {error:?}");
        }
    }
    // The frames are intact, but belong to a different blob.
    let other = Frame::compress_all(&compressible(2, SIZES[0]), 1);
    let blobs = vec![(Verified::of(bytes), other)];
    assert!(peers.put_compressed(NodeId(3), Epoch(1), blobs).await[0].is_err());
    assert_eq!(nodes[&3].store.digests(), []);
}

#[tokio::test]
async fn a_batch_that_decompresses_beyond_the_limit_is_rejected() {
    let (nodes, _states) = start().await;
    let zeros = Verified::of(vec![0; 1 << 20].into());
    let frames = Frame::compress_all(zeros.bytes(), 1);
    let peers = &nodes[&1].peers;
    let blobs = vec![(zeros, frames); 17];
    let written = peers.put_compressed(NodeId(2), Epoch(1), blobs).await;
    assert!(matches!(written[0], Err(Error::Invalid(_))), "{written:?}");
    assert_eq!(nodes[&2].store.digests(), []);
}

#[tokio::test]
async fn a_gateway_compresses_once_for_all_owners_where_that_is_wanted() {
    let (nodes, states) = start().await;
    let traffic = [
        count_traffic(&states, 2).await,
        count_traffic(&states, 3).await,
    ];
    let mut state = ClusterState::clone(&states.borrow());
    // Require all three copies, so that a write only returns once all its bytes are counted.
    state.settings.write_quorum = 3;
    let cases = [
        (false, false, false),
        (false, true, true),
        (true, false, true),
    ];
    for (seed, (stores_compress, setting, is_compressed)) in (1..).zip(cases) {
        nodes
            .values()
            .for_each(|node| node.store.keep_frames(stores_compress));
        state.settings.compress_between_zones = setting;

        let view = View::from_state(NodeId(1), &Arc::new(state.clone()), None);
        nodes[&1].view.send_replace(Arc::new(view));
        for size in SIZES {
            let written = put_bytes(&nodes[&1].replicated, compressible(seed, size));
            let digest = written.await.unwrap();
            for sent in traffic.iter().map(|bytes| bytes.swap(0, Ordering::SeqCst)) {
                assert_eq!(
                    sent < size / 2,
                    is_compressed,
                    "case {seed}: {sent} for {size}"
                );
            }
            for node in nodes.values() {
                let frames = node
                    .store
                    .get_frames_batch(&[digest])
                    .await
                    .remove(0)
                    .unwrap();
                let is_kept = frames.iter().all(Frame::is_compressed);
                assert_eq!(
                    is_kept,
                    is_compressed && stores_compress,
                    "case {seed}: {size}"
                );
            }
        }
    }
}
