//! Protects: SplitBlob lists only chunks that can be read, and SpliceBlob stores only a blob that
//! matches its digest, within the caller's permissions and namespace.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use tokio::sync::watch;
use tonic::{Code, Status, transport::Channel};
use weir_auth::access::Access;
use weir_core::{
    Digest, DigestFunction, Keyspace, NodeId,
    blob::{BlobStore, ByteRange, collect, put_bytes},
    testing::MemoryStore,
};
use weir_daemon::config::ApiConfig;
use weir_metadata::{
    Command, ContentHash, Settings, consensus::Consensus, testing::MemoryConsensus,
};
use weir_proto::reapi::{
    self, BatchUpdateBlobsRequest, FastCdc2020Params, GetCapabilitiesRequest, SpliceBlobRequest,
    SplitBlobRequest, batch_update_blobs_request, capabilities_client::CapabilitiesClient,
    chunking_function, content_addressable_storage_client::ContentAddressableStorageClient as Cas,
};
use weir_replication::{
    chunking::Chunked,
    testing::{Faults, FaultyPeers, TestCluster},
};

use crate::{
    cluster::port_of,
    support::{code, sample, serve, until, wire},
};

const MIB: usize = 1 << 20;

/// The client port of the first of three nodes.
struct Gateway {
    channel: Channel,
    blobs: Chunked,
    consensus: Arc<MemoryConsensus>,
    stores: BTreeMap<NodeId, MemoryStore>,
    peers: FaultyPeers,
}

impl Gateway {
    async fn start() -> Self {
        Self::with(ApiConfig::default(), "").await
    }

    async fn with(config: ApiConfig, rules: &str) -> Self {
        let nodes = TestCluster::new(3, Settings::default());
        let mut node = nodes.node(NodeId(1));
        let (_, state) = watch::channel(nodes.state());
        let below = Arc::new(node.replicated.clone());
        node.blobs = Chunked::new(below, state, config.chunking_config());
        let parts = port_of(&nodes, &node, config);
        let blobs = node.blobs;
        let TestCluster {
            consensus,
            stores,
            peers,
            ..
        } = nodes;
        let (_, channel) = serve(parts, Access::parse(rules).unwrap()).await;
        Self {
            channel,
            blobs,
            consensus,
            stores,
            peers,
        }
    }

    fn cas(&self) -> Cas<Channel> {
        Cas::new(self.channel.clone())
    }

    /// Stores the pieces of `data` as blobs. Returns the request that splices them.
    async fn put_pieces(&self, data: &Bytes, piece_bytes: usize) -> SpliceBlobRequest {
        let mut chunks = Vec::new();
        for piece in data.chunks(piece_bytes) {
            chunks.push(put_bytes(&self.blobs, data.slice_ref(piece)).await.unwrap());
        }
        splice_request(Digest::of(data), &chunks)
    }

    /// Stores a blob as chunks.
    async fn put_chunked(&self, data: &Bytes) -> Digest {
        self.splice(self.put_pieces(data, MIB).await).await.unwrap();
        Digest::of(data)
    }

    async fn splice(&self, request: SpliceBlobRequest) -> Result<(), Status> {
        let expected = request.blob_digest.clone();
        let response = self.cas().splice_blob(request).await?;
        assert_eq!(response.into_inner().blob_digest, expected);
        Ok(())
    }

    async fn split(&self, blob: Digest) -> Result<Vec<Digest>, Status> {
        self.split_in("", blob).await
    }

    async fn split_in(&self, instance: &str, blob: Digest) -> Result<Vec<Digest>, Status> {
        let request = SplitBlobRequest {
            instance_name: instance.into(),
            blob_digest: Some(wire(blob)),
            digest_function: blob.space.function as i32,
            chunking_function: chunking_function::Value::RepMaxCdc as i32,
        };
        let response = self.cas().split_blob(request).await?.into_inner();
        let function = response.chunking_function();
        assert_eq!(function, chunking_function::Value::FastCdc2020);
        let parse =
            |digest: &reapi::Digest| Digest::parse(&digest.hash, digest.size_bytes).unwrap();
        let chunks = response.chunk_digests.iter().map(parse);
        Ok(chunks.map(|chunk| chunk.within(blob.space)).collect())
    }

    /// Reads these blobs, and returns their concatenation.
    async fn read(&self, blobs: &[Digest]) -> Vec<u8> {
        let mut data = Vec::new();
        for blob in blobs {
            let stream = self.blobs.get(*blob, ByteRange::ALL).await.unwrap();
            data.extend_from_slice(&collect(stream).await.unwrap());
        }
        data
    }

    async fn has(&self, blob: Digest) -> bool {
        self.blobs.get(blob, ByteRange::ALL).await.is_ok()
    }

    async fn purge(&self, blob: Digest) {
        let hashes = [ContentHash(blob.hash)].into();
        let purge = Command::PurgeBlob { hashes, at: 1 };
        self.consensus.propose(purge).await.unwrap();
    }

    /// Returns the announced chunking parameters. Both calls are announced together with them, or
    /// neither is.
    async fn announced(&self) -> Option<FastCdc2020Params> {
        let mut client = CapabilitiesClient::new(self.channel.clone());
        let response = client.get_capabilities(GetCapabilitiesRequest::default());
        let response = response.await.unwrap().into_inner();
        let version = response.high_api_version.unwrap();
        assert_eq!((version.major, version.minor), (2, 12));
        let cache = response.cache_capabilities.unwrap();
        let parameters = cache.fast_cdc_2020_params;
        assert_eq!(cache.split_blob_support, parameters.is_some());
        assert_eq!(cache.splice_blob_support, parameters.is_some());
        parameters
    }
}

fn splice_request(blob: Digest, chunks: &[Digest]) -> SpliceBlobRequest {
    SpliceBlobRequest {
        blob_digest: Some(wire(blob)),
        chunk_digests: chunks.iter().copied().map(wire).collect(),
        ..Default::default()
    }
}

#[tokio::test]
async fn chunks_may_be_empty_repeated_or_chunked_themselves() {
    let gateway = Gateway::start().await;
    let tiny = put_bytes(&gateway.blobs, sample(1, 3)).await.unwrap();
    let chunked = gateway.put_chunked(&sample(2, MIB + 1)).await;
    for (chunks, is_chunked) in [
        (vec![], false),
        (vec![tiny, Digest::EMPTY, tiny], false),
        (vec![tiny, chunked, Digest::EMPTY, chunked, tiny], true),
    ] {
        let data = gateway.read(&chunks).await;
        let blob = Digest::of(&data);
        gateway.splice(splice_request(blob, &chunks)).await.unwrap();
        assert!(gateway.read(&[blob]).await == data);
        assert_eq!(gateway.split(blob).await.is_ok(), is_chunked);
    }
}

#[tokio::test]
async fn a_wrong_order_or_a_missing_chunk_stores_no_blob() {
    let gateway = Gateway::start().await;
    for size in [3_000, 3 * MIB] {
        let data = sample(size as u64, size);
        let mut request = gateway.put_pieces(&data, size / 3).await;
        request.chunk_digests.swap(0, 1);
        let outcome = gateway.splice(request.clone()).await;
        assert_eq!(code(outcome), Code::InvalidArgument);
        request.chunk_digests[2] = wire(Digest::of(&sample(0, size / 3)));
        assert_eq!(code(gateway.splice(request).await), Code::NotFound);
        assert!(!gateway.has(Digest::of(&data)).await);
    }
}

/// No chunk exists, so a request that got as far as the store would be NOT_FOUND.
#[tokio::test]
async fn malformed_requests_are_rejected_before_any_read() {
    let gateway = Gateway::start().await;
    let sized = |size| Digest {
        size,
        ..Digest::of(b"a")
    };
    let huge = sized(i64::MAX as u64);
    let valid = splice_request(sized(4), &[sized(2); 2]);
    assert_eq!(code(gateway.splice(valid.clone()).await), Code::NotFound);
    let changed = |change: fn(&mut SpliceBlobRequest)| {
        let mut request = valid.clone();
        change(&mut request);
        request
    };
    let too_many =
        |request: &mut SpliceBlobRequest| request.chunk_digests.resize(300_000, <_>::default());
    for (request, reason) in [
        (changed(|request| request.blob_digest = None), "blob_digest"),
        (
            changed(|request| request.chunk_digests[0].hash.clear()),
            "malformed",
        ),
        (
            changed(|request| request.chunk_digests[0].size_bytes = -2),
            "malformed",
        ),
        (
            changed(|request| request.digest_function = 2),
            "digest function",
        ),
        (changed(too_many), "the limit is 300000"),
        (splice_request(sized(4), &[]), "add up"),
        (splice_request(sized(4), &[sized(2); 3]), "add up"),
        (splice_request(sized(4), &[huge, huge, sized(6)]), "add up"),
        (splice_request(huge, &[huge]), "api.max_blob_bytes"),
    ] {
        let status = gateway.splice(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        assert!(status.message().contains(reason), "{reason}: {status}");
    }
    let unnamed = gateway.cas().split_blob(SplitBlobRequest::default()).await;
    assert_eq!(code(unnamed), Code::InvalidArgument);
    assert_eq!(code(gateway.split(huge).await), Code::NotFound);
}

#[tokio::test]
async fn a_split_is_a_miss_unless_a_write_quorum_confirms_every_chunk() {
    let gateway = Gateway::start().await;
    let whole = put_bytes(&gateway.blobs, sample(1, 2 * MIB)).await.unwrap();
    for blob in [whole, Digest::of(&sample(2, 2 * MIB)), Digest::EMPTY] {
        assert_eq!(code(gateway.split(blob).await), Code::NotFound);
    }
    let data = sample(3, 2 * MIB);
    let request = gateway.put_pieces(&data, MIB).await;
    gateway.splice(request.clone()).await.unwrap();
    let blob = Digest::of(&data);
    let chunk = gateway.split(blob).await.unwrap()[1];
    let stores = || gateway.stores.values();
    until("all nodes have the chunk", || async {
        stores().all(|store| store.contains(chunk))
    })
    .await;
    for store in stores() {
        store.remove(chunk);
    }
    assert_eq!(code(gateway.split(blob).await), Code::NotFound);
    gateway.splice(request.clone()).await.unwrap();
    assert!(gateway.split(blob).await.is_ok(), "a splice restores it");

    for node in [2, 3] {
        let faults = Faults {
            down: true,
            ..Faults::default()
        };
        gateway.peers.set(NodeId(node), faults);
    }
    assert_eq!(code(gateway.split(blob).await), Code::NotFound);
    assert_eq!(code(gateway.splice(request).await), Code::Unavailable);
}

/// The stores of these tests never erase.
#[tokio::test]
async fn purged_blobs_and_chunks_are_neither_listed_nor_copied() {
    let gateway = Gateway::start().await;
    let blob = gateway.put_chunked(&sample(1, 2 * MIB)).await;
    gateway.purge(blob).await;
    assert_eq!(code(gateway.split(blob).await), Code::NotFound);

    let blob = gateway.put_chunked(&sample(2, 2 * MIB)).await;
    let chunk = gateway.split(blob).await.unwrap()[0];
    gateway.purge(chunk).await;
    assert_eq!(code(gateway.split(blob).await), Code::NotFound);
    let copy = Digest::of(&gateway.read(&[chunk; 2]).await);
    let outcome = gateway.splice(splice_request(copy, &[chunk; 2])).await;
    assert_eq!(code(outcome), Code::NotFound);

    let data = sample(3, 2 * MIB);
    let request = gateway.put_pieces(&data, MIB).await;
    gateway.purge(Digest::of(&data)).await;
    gateway.splice(request).await.expect("it is discarded");
    assert!(!gateway.has(Digest::of(&data)).await);
}

#[tokio::test]
async fn chunks_stay_within_their_namespace_and_digest_function() {
    let rules = "[[instance]]\nname = 'own'\ncas = 'isolated'\n";
    let gateway = Gateway::with(ApiConfig::default(), rules).await;
    for (seed, instance, function, other) in [
        (1, "own", DigestFunction::Sha256, ""),
        (2, "", DigestFunction::Blake3, "own"),
    ] {
        let data = sample(seed, 2 * MIB);
        let digest = |bytes: &[u8]| Digest::of_within(bytes, Keyspace::SHARED.hashed_by(function));
        let pieces = data
            .chunks(MIB)
            .map(|chunk| batch_update_blobs_request::Request {
                digest: Some(wire(digest(chunk))),
                data: data.slice_ref(chunk),
                ..Default::default()
            });
        let upload = BatchUpdateBlobsRequest {
            instance_name: instance.into(),
            requests: pieces.collect(),
            digest_function: function as i32,
        };
        gateway.cas().batch_update_blobs(upload).await.unwrap();
        let blob = digest(&data);
        let pieces = Vec::from_iter(data.chunks(MIB).map(digest));
        let request = |instance: &str| SpliceBlobRequest {
            instance_name: instance.into(),
            digest_function: function as i32,
            ..splice_request(blob, &pieces)
        };
        gateway.splice(request(instance)).await.unwrap();
        let mut rest = data.clone();
        for chunk in gateway.split_in(instance, blob).await.unwrap() {
            assert_eq!(chunk, digest(&rest.split_to(chunk.size as usize)));
        }
        assert!(rest.is_empty());
        assert_eq!(code(gateway.splice(request(other)).await), Code::NotFound);
        assert_eq!(code(gateway.split_in(other, blob).await), Code::NotFound);
    }
}

/// Bazel turns its cache off unless both calls are announced, even if it uploads nothing.
#[tokio::test]
async fn a_reader_is_offered_both_calls_and_stores_nothing() {
    for (denied, expected) in [("", Code::PermissionDenied), ("denied = 'skip'", Code::Ok)] {
        let rules = format!("[[rule]]\nwho = 'anyone'\nmay = 'pull'\n{denied}\n");
        let config = ApiConfig {
            chunk_above_bytes: MIB as u64,
            ..ApiConfig::default()
        };
        let gateway = Gateway::with(config, &rules).await;
        assert!(gateway.announced().await.is_some());
        let blob = put_bytes(&gateway.blobs, sample(1, 2 * MIB)).await.unwrap();
        gateway.split(blob).await.unwrap();
        let data = sample(2, 200);
        let outcome = gateway.splice(gateway.put_pieces(&data, 100).await).await;
        assert_eq!(
            outcome.map_or_else(|status| status.code(), |()| Code::Ok),
            expected
        );
        assert!(!gateway.has(Digest::of(&data)).await);
    }
}

#[tokio::test]
async fn chunking_can_be_turned_off() {
    let data = sample(1, 2 * MIB);
    let check_off = async |gateway: &Gateway| {
        assert_eq!(gateway.announced().await, None);
        let outcome = gateway.splice(gateway.put_pieces(&data, MIB).await).await;
        assert_eq!(code(outcome), Code::Unimplemented);
        assert_eq!(code(gateway.split(Digest::of(&data)).await), Code::NotFound);
    };
    let config = ApiConfig {
        chunking: false,
        ..ApiConfig::default()
    };
    check_off(&Gateway::with(config, "").await).await;

    let gateway = Gateway::start().await;
    let expected = FastCdc2020Params {
        avg_chunk_size_bytes: 256 << 10,
        seed: 0,
    };
    assert_eq!(gateway.announced().await, Some(expected));
    let blob = gateway.put_chunked(&data).await;
    gateway.split(blob).await.unwrap();
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_spliced_blob_is_split_at_the_same_points_however_the_client_has_cut() {
        let data = sample(1, 5 * MIB);
        let blob = Digest::of(&data);
        let mut lists = Vec::new();
        // In several batches; as two streams and a batch; as the blob itself.
        for piece_bytes in [300_000, 2 * MIB, 5 * MIB] {
            let gateway = Gateway::start().await;
            let request = gateway.put_pieces(&data, piece_bytes).await;
            gateway.splice(request.clone()).await.unwrap();
            gateway.splice(request).await.expect("it may be repeated");
            let chunks = gateway.split(blob).await.unwrap();
            assert!(gateway.read(&[blob]).await == data);
            assert!(gateway.read(&chunks).await == data);
            lists.push(chunks);
        }
        assert!(lists[0].len() >= 5, "{lists:?}");
        assert!(lists.iter().all(|list| *list == lists[0]), "{lists:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow"]
    async fn a_long_splice_holds_its_memory_only_until_its_client_leaves() {
        // The budget is enough for one splice.
        let config = ApiConfig {
            memory_bytes: 16 << 20,
            overload_patience_seconds: 1,
            max_blob_bytes: 1 << 40,
            ..ApiConfig::default()
        };
        let gateway = Gateway::with(config, "").await;
        let short = gateway.put_pieces(&sample(1, 200), 100).await;
        let chunk = put_bytes(&gateway.blobs, sample(2, 16 * MIB))
            .await
            .unwrap();
        let size = chunk.size * 8_192;
        let long = splice_request(Digest { size, ..chunk }, &vec![chunk; 8_192]);
        let mut cas = gateway.cas();
        let long = tokio::spawn(async move { cas.splice_blob(long).await });
        // This splice is just as large, but fails as soon as it has its memory.
        let absent = Digest {
            size: chunk.size,
            ..Digest::of(b"absent")
        };
        let other = splice_request(Digest { size, ..absent }, &vec![absent; 8_192]);
        let other_gets = async |expected: Code| {
            let outcome = gateway.cas().splice_blob(other.clone()).await;
            outcome.is_err_and(|status| status.code() == expected)
        };
        until("the long splice has all memory", || {
            assert!(!long.is_finished());
            other_gets(Code::ResourceExhausted)
        })
        .await;
        assert!(gateway.splice(short).await.is_ok(), "it is small");
        long.abort();
        until("its memory is free", || other_gets(Code::NotFound)).await;
    }
}
