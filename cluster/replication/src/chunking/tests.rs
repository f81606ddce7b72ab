//! Tests that a chunked blob has the same guarantees as a whole one, and that chunks are shared.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures::TryStreamExt;
use tokio::time::{sleep, timeout};
use weir_core::{
    DigestFunction, Error, Keyspace, NodeId,
    blob::{BlobStore, ByteRange, Put, Upload, Verified, collect, put_blob, put_bytes},
    testing::{conformance, sample},
};

use super::*;
use crate::gateway::tests::network::Network;

const MIB: usize = 1 << 20;

struct Cluster {
    network: Network,
    state: watch::Sender<Arc<ClusterState>>,
}

impl Cluster {
    fn new() -> Self {
        let network = Network::new(&["a", "b", "c", "a"]);
        let state = watch::Sender::new(Arc::new(ClusterState::clone(network.view().state())));
        Self { network, state }
    }

    /// Returns a gateway on node `id` with an empty list cache.
    fn gateway(&self, id: u64) -> Chunked {
        self.gateway_with(id, ChunkingConfig::default().memory_bytes)
    }

    fn gateway_with(&self, id: u64, memory_bytes: u64) -> Chunked {
        let config = ChunkingConfig {
            above_bytes: Some(MAX_CHUNK_BYTES),
            memory_bytes,
        };
        let inner = Arc::new(self.network.gateway(id).clone());
        Chunked::new(inner, self.state.subscribe(), config)
    }

    /// Uploads a blob, and waits until all copies of its parts have been written.
    async fn upload(&self, bytes: &Bytes) -> Arc<ChunkList> {
        let gateway = self.gateway(1);
        let blob = put_bytes(&gateway, bytes.clone()).await.unwrap();
        let list = gateway.shared.lists.get(blob).expect("it is chunked");
        for part in list.parts() {
            self.network.held_by(part, 3).await;
        }
        list
    }

    fn stored_bytes(&self) -> u64 {
        let stores = self.network.stores.values();
        stores
            .flat_map(|store| store.digests())
            .map(|digest| digest.size)
            .sum()
    }
}

async fn read(store: &Chunked, blob: Digest) -> Result<Bytes, Error> {
    collect(store.get(blob, ByteRange::ALL).await?).await
}

async fn begin(store: &Chunked, blob: Digest) -> Box<dyn Upload> {
    match store.put(blob).await.unwrap() {
        Put::Upload(upload) => upload,
        Put::Present => panic!("{blob} is present"),
    }
}

async fn is_missing(store: &Chunked, blob: Digest) -> bool {
    let missing = store.find_missing(&[blob], Lease::SHORT).await;
    missing.unwrap() == [0]
}

#[tokio::test]
async fn every_kind_of_read_finds_a_chunked_blob() {
    let cluster = Cluster::new();
    let bytes = sample(2, 3 * MIB);
    let list = cluster.upload(&bytes).await;
    let blob = list.blob();
    let gateway = || cluster.gateway(4);
    assert!(cluster.network.holders(blob).is_empty());

    let cut = list.chunks()[0].size;
    let ranges = [
        (0, 1),
        (cut - 1, 2),
        (cut, 0),
        (cut, 2 << 20),
        (blob.size, 9),
    ];
    for (offset, length) in ranges {
        let range = ByteRange { offset, length };
        let part = collect(gateway().get(blob, range).await.unwrap()).await;
        let end = (offset + length).min(blob.size) as usize;
        assert!(part.unwrap() == bytes[offset as usize..end], "{range:?}");
    }
    let frames = gateway().get_frames(blob).await.unwrap();
    let frames: Vec<_> = frames.try_collect().await.unwrap();
    assert!(weir_core::blob::Frame::join(blob, frames).unwrap() == bytes);
    assert!(*gateway().get_batch(&[blob]).await[0].as_ref().unwrap() == bytes);
    assert!(gateway().peek_whole(blob).await.unwrap() == bytes);
    assert!(gateway().peek_batch(&[blob]).await[&blob] == bytes);
    let size = gateway().size_of(blob.into()).await;
    assert_eq!(size.unwrap(), Some(blob.size));
    let chunks = gateway().split(blob, Lease::SHORT).await;
    assert_eq!(chunks.unwrap().as_deref(), Some(list.chunks()));
    assert_eq!(gateway().stored_as(&[blob]).await.unwrap()[&blob], list);
    let copies = gateway().find_copies(&[blob], Lease::SHORT).await;
    assert!(!copies.unwrap().is_degraded());

    let wrong_size = Digest {
        size: blob.size + 1,
        ..blob
    };
    let isolated = blob.within(Keyspace::of_namespace(7));
    for other in [wrong_size, isolated] {
        assert!(is_missing(&gateway(), other).await);
        let read = read(&gateway(), other).await;
        assert!(matches!(read, Err(Error::NotFound(it)) if it == other));
    }
}

#[tokio::test]
async fn marks_reach_every_copy_of_every_part() {
    let cluster = Cluster::new();
    let list = cluster.upload(&sample(4, 2 * MIB)).await;
    let blob = list.blob();
    let is_marked = |pass| {
        list.parts().all(|part| {
            let mut holders = cluster.network.holders(part).into_iter();
            holders.all(|node| cluster.network.stores[&node].pass_of(part) == pass)
        })
    };
    let marked = cluster.gateway(2).mark(&[blob], 5).await.unwrap();
    assert!(marked.absent.is_empty() && is_marked(5));
    let presence = cluster.gateway(2).presence([blob].into()).await;
    assert!(presence.lost.is_empty());
    assert_eq!(Vec::from_iter(presence.idle.into_keys()), [blob]);

    // Pushes and fetches mark blobs by means of a lease.
    let gateway = cluster.gateway(3);
    let all_marked = async |pass| {
        while !is_marked(pass) {
            sleep(Duration::from_millis(1)).await;
        }
    };
    gateway.find_missing(&[blob], Lease::kept(6)).await.unwrap();
    let limit = Duration::from_secs(30);
    timeout(limit, all_marked(6)).await.unwrap();
    gateway.find_copies(&[blob], Lease::kept(7)).await.unwrap();
    timeout(limit, all_marked(7)).await.unwrap();
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_layer_keeps_the_rules_of_every_store() {
        conformance::check(&Cluster::new().gateway(1)).await;
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_small_change_stores_only_the_chunks_around_it() {
        let cluster = Cluster::new();
        let first = sample(1, 12 * MIB);
        let second = Bytes::from([&first[..5 * MIB], b"inserted", &first[5 * MIB..]].concat());
        cluster.upload(&first).await;
        let before = cluster.stored_bytes();
        let blob = cluster.upload(&second).await.blob();
        let added = cluster.stored_bytes() - before;
        assert!(added < before / 10, "{added} bytes on top of {before}");
        assert!(read(&cluster.gateway(2), blob).await.unwrap() == second);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_blob_is_absent_without_any_one_part_and_an_upload_restores_it() {
        let cluster = Cluster::new();
        let bytes = sample(3, 2 * MIB);
        let list = cluster.upload(&bytes).await;
        let blob = list.blob();
        let cached = cluster.gateway(2);
        let last = *list.chunks().last().unwrap();
        for part in [ListRecord::key(blob), list.table(), last] {
            read(&cached, blob).await.unwrap();
            cluster.network.evict(part);
            for gateway in [&cached, &cluster.gateway(3)] {
                assert!(is_missing(gateway, blob).await);
                assert_eq!(gateway.split(blob, Lease::SHORT).await.unwrap(), None);
                let copies = gateway.find_copies(&[blob], Lease::SHORT).await;
                assert_eq!(copies.unwrap().unseen, [0]);
                let opened = gateway.get(blob, ByteRange::ALL).await;
                assert!(matches!(opened, Err(Error::NotFound(it)) if it == blob));
                assert!(matches!(gateway.peek(blob).await, Err(Error::NotFound(_))));
                assert_eq!(gateway.mark(&[blob], 1).await.unwrap().absent, [blob]);
                let presence = gateway.presence([blob].into()).await;
                assert_eq!(presence.lost, BTreeSet::from([blob]));
            }
            cluster.upload(&bytes).await;
            assert!(!is_missing(&cached, blob).await);
        }
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn an_unreachable_record_is_not_lost_and_holds_up_a_pass() {
        let cluster = Cluster::new();
        let blob = cluster.upload(&sample(5, 2 * MIB)).await.blob();
        let holders = cluster.network.holders(ListRecord::key(blob));
        let other = (1..=4).find(|id| !holders.contains(&NodeId(*id))).unwrap();
        holders.iter().for_each(|node| cluster.network.down(*node));
        let gateway = cluster.gateway(other);
        assert!(gateway.presence([blob].into()).await.lost.is_empty());
        assert!(gateway.mark(&[blob], 1).await.is_err());
        assert!(matches!(
            read(&gateway, blob).await,
            Err(Error::NoQuorum(_))
        ));
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn chunked_blobs_are_written_and_read_while_a_node_is_down() {
        let cluster = Cluster::new();
        cluster.network.down(NodeId(2));
        let space = Keyspace::of_namespace(3).hashed_by(DigestFunction::Blake3);
        let blob = Verified::of_within(sample(6, 5 * MIB), space);
        let digest = put_blob(&cluster.gateway(1), blob.clone()).await.unwrap();
        assert!(!is_missing(&cluster.gateway(3), digest).await);
        assert!(read(&cluster.gateway(3), digest).await.unwrap() == blob.bytes());
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn bytes_that_do_not_match_get_no_record() {
        let cluster = Cluster::new();
        let gateway = cluster.gateway(1);
        let blob = Digest::of(&sample(7, 3 * MIB));
        let wrong = Verified::of(sample(8, 3 * MIB)).into_bytes();
        let mut upload = begin(&gateway, blob).await;
        upload.write(wrong).await.unwrap();
        assert!(matches!(upload.commit().await, Err(Error::Mismatch { .. })));
        assert!(cluster.network.holders(ListRecord::key(blob)).is_empty());
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn an_upload_fails_if_a_chunk_is_evicted_before_its_end() {
        let cluster = Cluster::new();
        let bytes = sample(9, 3 * MIB);
        let gateway = cluster.gateway(1);
        let blob = Digest::of(&bytes);
        let first = Digest::of(&bytes[..cut::chunk_lengths(&bytes, true)[0]]);
        let mut upload = begin(&gateway, blob).await;
        upload.write(bytes).await.unwrap();
        cluster.network.held_by(first, 3).await;
        cluster.network.evict(first);
        assert!(matches!(upload.commit().await, Err(Error::NoQuorum(_))));
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_full_cluster_rejects_the_upload() {
        let cluster = Cluster::new();
        for store in cluster.network.stores.values() {
            store.set_limit(Some(MIB as u64));
        }
        let put = put_bytes(&cluster.gateway(1), sample(10, 24 * MIB)).await;
        assert!(matches!(put, Err(Error::Exhausted(_))), "{put:?}");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn another_gateway_resumes_an_interrupted_upload() {
        let cluster = Cluster::new();
        let bytes = sample(11, 13 * MIB);
        let blob = Digest::of(&bytes);
        let other = cluster.gateway(2);
        let gateway = cluster.gateway(1);
        let mut upload = begin(&gateway, blob).await;
        assert!(upload.record_progress("name"));
        upload.write(bytes.slice(..12 * MIB)).await.unwrap();
        drop(upload);
        // The gateway that handled the upload waits until its final progress is stored.
        let offset = gateway.progress(blob, "name").await.unwrap();
        assert_eq!(offset, 12 << 20);
        assert_eq!(other.progress(blob, "name").await.unwrap(), offset);
        assert_eq!(other.progress(blob, "another name").await.unwrap(), 0);
        let beyond = other.read_prefix(blob, "name", offset + 1).await;
        assert!(beyond.unwrap().is_none());
        for offset in [offset, 1_000] {
            let prefix = other.read_prefix(blob, "name", offset).await.unwrap();
            assert!(collect(prefix.unwrap()).await.unwrap() == bytes[..offset as usize]);
        }

        let first = cut::chunk_lengths(&bytes, true);
        let second = Digest::of(&bytes[first[0]..][..first[1]]);
        cluster.network.held_by(second, 3).await;
        cluster.network.evict(second);
        assert_eq!(other.progress(blob, "name").await.unwrap(), first[0] as u64);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn progress_follows_the_longest_attempt_however_little_each_adds() {
        let cluster = Cluster::new();
        let bytes = sample(12, 10 * MIB);
        let blob = Digest::of(&bytes);
        // Cover more tails than one lookup finds, a shorter attempt, and the end of a section.
        let ends = (1..=20).map(|step| step * 1_000);
        let mut longest = 0;
        for (attempt, end) in ends.chain([5, 3 * MIB, 9 * MIB, 9 * MIB + 1]).enumerate() {
            let gateway = cluster.gateway(1 + attempt as u64 % 3);
            let mut upload = begin(&gateway, blob).await;
            assert!(upload.record_progress("name"));
            upload.write(bytes.slice(..end)).await.unwrap();
            drop(upload);
            longest = longest.max(end as u64);
            assert_eq!(gateway.progress(blob, "name").await.unwrap(), longest);
        }
        let prefix = cluster.gateway(4).read_prefix(blob, "name", longest).await;
        assert!(collect(prefix.unwrap().unwrap()).await.unwrap() == bytes[..longest as usize]);
        assert!(is_missing(&cluster.gateway(4), blob).await);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn uploads_stay_whole_without_memory() {
        let cluster = Cluster::new();
        let gateway = cluster.gateway_with(1, upload::MEMORY_BYTES);
        let is_stored_whole = async |seed| {
            let blob = put_bytes(&gateway, sample(seed, 5 * MIB)).await.unwrap();
            assert!(read(&gateway, blob).await.unwrap() == sample(seed, 5 * MIB));
            !cluster.network.holders(blob).is_empty()
        };
        assert!(!is_stored_whole(2).await);
        let _slow = begin(&gateway, Digest::of(&sample(3, 2 * MIB))).await;
        assert!(is_stored_whole(4).await);
    }
}
