use bytes::Bytes;
use tonic::Code;
use weir_core::Digest;
use weir_proto::reapi::{
    BatchReadBlobsRequest, BatchUpdateBlobsRequest, FindMissingBlobsRequest,
    batch_update_blobs_request::Request, capabilities_client::CapabilitiesClient,
    content_addressable_storage_client::ContentAddressableStorageClient as Client,
};

use crate::{
    requests,
    support::{Server, code, sample, wire},
};

fn client(server: &Server) -> Client<tonic::transport::Channel> {
    Client::new(server.channel.clone()).max_decoding_message_size(64 << 20)
}

fn upload(digest: Digest, data: Bytes) -> Request {
    Request {
        digest: Some(wire(digest)),
        data,
        compressor: 0,
    }
}

#[tokio::test]
async fn capabilities_are_those_of_a_cache() {
    let server = Server::start().await;
    let mut client = CapabilitiesClient::new(server.channel.clone());
    let response = client.get_capabilities(weir_proto::reapi::GetCapabilitiesRequest::default());
    let response = response.await.unwrap().into_inner();
    let low = response.low_api_version.unwrap();
    assert_eq!((low.major, low.minor), (2, 0));
    assert_eq!(response.high_api_version.unwrap().major, 2);
    assert_eq!(response.execution_capabilities, None);
    let cache = response.cache_capabilities.unwrap();
    assert_eq!(cache.digest_functions, [1, 9]);
    assert!((1..4 << 20).contains(&cache.max_batch_total_size_bytes));
    assert_eq!(cache.max_cas_blob_size_bytes, 64 << 30);
    assert_eq!(cache.supported_compressors, [1]);
    let updates = cache.action_cache_update_capabilities.unwrap();
    assert!(updates.update_enabled);
}

#[tokio::test]
async fn find_missing_names_the_absent_each_time_it_is_asked() {
    let server = Server::start().await;
    let present = server.put(sample(1, 100)).await;
    let absent = Digest::of(b"absent");
    let asked = [absent, present, Digest::EMPTY, absent, present];
    let response = client(&server)
        .find_missing_blobs(FindMissingBlobsRequest {
            instance_name: "main/x86".into(),
            blob_digests: asked.map(wire).to_vec(),
            digest_function: 1,
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response.missing_blob_digests, [wire(absent), wire(absent)]);
    let mut client = client(&server);
    let nothing = client.find_missing_blobs(FindMissingBlobsRequest::default());
    assert!(
        nothing
            .await
            .unwrap()
            .into_inner()
            .missing_blob_digests
            .is_empty()
    );
}

#[tokio::test]
async fn batches_are_stored_and_read_blob_by_blob() {
    let server = Server::start().await;
    // The sizes lie on both sides of the limits for batching and for hashing on the call's own
    // thread.
    let sizes = [0, 1, 5_000, 200_000, 1 << 20, (1 << 20) + 1, 3 << 20];
    for (seed, size) in (10..).zip(sizes) {
        let bytes = sample(seed, size);
        let good = Digest::of(&bytes);
        let bad = Digest::of(&sample(seed + 100, size.max(1)));
        let response = client(&server)
            .batch_update_blobs(BatchUpdateBlobsRequest {
                requests: vec![
                    upload(bad, bytes.clone()),
                    upload(good, bytes.clone()),
                    Request::default(),
                    Request {
                        compressor: 3,
                        ..upload(good, bytes.clone())
                    },
                ],
                ..Default::default()
            })
            .await
            .unwrap()
            .into_inner();
        let codes: Vec<_> = response
            .responses
            .iter()
            .map(|r| r.status.clone().unwrap().code)
            .collect();
        assert_eq!(codes, [3, 0, 3, 3], "{size} bytes");
        assert_eq!(response.responses[1].digest, Some(wire(good)));

        let mut reader = client(&server);
        let response = reader.batch_read_blobs(BatchReadBlobsRequest {
            digests: vec![wire(bad), wire(good), Default::default()],
            ..Default::default()
        });
        let response = match response.await {
            Ok(response) => response.into_inner(),
            Err(status) => {
                // The batch requests 3 MiB twice.
                assert_eq!((size, status.code()), (3 << 20, Code::InvalidArgument));
                continue;
            }
        };
        let codes: Vec<_> = response
            .responses
            .iter()
            .map(|r| r.status.clone().unwrap().code)
            .collect();
        assert_eq!(codes, [5, 0, 3], "{size} bytes");
        assert!(response.responses[1].data == bytes);
    }
    let stored = server.store.inner.digests();
    assert_eq!(stored.len(), sizes.len() - 1);
}

#[tokio::test]
async fn empty_batches_are_how_old_clients_probe() {
    let server = Server::start().await;
    let mut client = client(&server);
    let response = client.batch_read_blobs(BatchReadBlobsRequest::default());
    assert!(response.await.unwrap().into_inner().responses.is_empty());
    let response = client.batch_update_blobs(BatchUpdateBlobsRequest::default());
    assert!(response.await.unwrap().into_inner().responses.is_empty());
}

/// Reads a blob of `size` bytes as often as fits into `total` bytes, and returns each status.
async fn read_codes(server: &Server, size: usize, total: usize) -> Vec<i32> {
    let blob = server.put(sample(1, size)).await;
    let request = requests::batch_read(&vec![blob; total / size]);
    let response = client(server).batch_read_blobs(request).await;
    let responses = response.unwrap().into_inner().responses;
    assert_eq!(responses.len(), total / size);
    let codes = responses.into_iter().map(|r| r.status.unwrap().code);
    codes.collect()
}

#[tokio::test]
async fn a_batch_over_the_announced_size_is_answered_as_far_as_it_fits() {
    let server = Server::start().await;
    let codes = read_codes(&server, 200, 7 << 19).await.into_iter();
    let (read, left_out): (Vec<_>, Vec<_>) = codes.partition(|code| *code == 0);
    assert!(read.len() > 12_000, "{}", read.len());
    assert!(!left_out.is_empty());
    let full = Code::ResourceExhausted as i32;
    assert!(left_out.iter().all(|code| *code == full));
}

#[tokio::test]
async fn too_few_nodes_is_unavailable() {
    let server = Server::start().await;
    server.store.lose_quorum(true);
    let bytes = sample(1, 10);
    let digest = Digest::of(&bytes);
    let request = requests::find_missing(&[digest]);
    assert_eq!(
        code(client(&server).find_missing_blobs(request).await),
        Code::Unavailable
    );
    let request = requests::batch_update([(digest, bytes)]);
    let response = client(&server)
        .batch_update_blobs(request)
        .await
        .unwrap()
        .into_inner();
    let status = response.responses[0].status.clone().unwrap();
    assert_eq!(status.code, Code::Unavailable as i32);
    assert!(
        status.message.contains("node 0000000000000007"),
        "{}",
        status.message
    );
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn find_missing_takes_more_than_the_usual_message() {
        let server = Server::start().await;
        let absent: Vec<_> = (0..100_000u32)
            .map(|n| wire(Digest::of(&n.to_be_bytes())))
            .collect();
        let request = FindMissingBlobsRequest {
            blob_digests: absent.clone(),
            ..Default::default()
        };
        let response = client(&server).find_missing_blobs(request).await.unwrap();
        assert!(response.into_inner().missing_blob_digests == absent);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn many_tiny_blobs_fit_into_a_response_of_4_mib() {
        let server = Server::start().await;
        let blob = server.put(sample(1, 60)).await;
        let absent = Digest::of(b"absent");
        let mut plain = Client::new(server.channel.clone());
        let request = |digest, count| requests::batch_read(&vec![digest; count]);
        for (digest, expected) in [(blob, 0), (absent, Code::NotFound as i32)] {
            let response = plain.batch_read_blobs(request(digest, 26_000)).await;
            let responses = response.unwrap().into_inner().responses;
            assert_eq!(responses.len(), 26_000);
            let codes = responses.into_iter().map(|r| r.status.unwrap().code);
            assert!(codes.into_iter().all(|code| code == expected));
        }
        let rejected = plain.batch_read_blobs(request(blob, 60_000)).await;
        assert_eq!(code(rejected), Code::InvalidArgument);
    }

    /// Clients that count only the bytes of blobs fill batches up to the announced limit.
    #[tokio::test]
    #[ignore = "slow"]
    async fn a_batch_of_the_announced_size_gets_all_its_blobs() {
        let server = Server::start().await;
        for size in [100, 200, 310] {
            let codes = read_codes(&server, size, 3 << 20).await;
            assert!(codes.iter().all(|code| *code == 0), "{size} bytes");
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_refusal_of_many_tiny_blobs_is_no_more_than_clients_take() {
        let server = Server::start().await;
        server.store.lose_quorum(true);
        let bytes = sample(1, 20);
        let request = BatchUpdateBlobsRequest {
            requests: vec![upload(Digest::of(&bytes), bytes); 40_000],
            ..Default::default()
        };
        let mut plain = Client::new(server.channel.clone());
        let response = plain.batch_update_blobs(request).await;
        let responses = response.unwrap().into_inner().responses;
        let mut codes = responses.into_iter().map(|r| r.status.unwrap().code);
        assert!(codes.all(|code| code == Code::Unavailable as i32));
    }
}
