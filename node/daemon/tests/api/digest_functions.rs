//! Protects: clients of both digest functions find what they have stored, including clients that
//! never state their function.

use tonic::Code;
use weir_core::{Digest, DigestFunction, Keyspace, blob::BlobStore};
use weir_daemon::config::ApiConfig;
use weir_metadata::Settings;
use weir_proto::{
    asset::{
        FetchBlobRequest, PushBlobRequest, fetch_client::FetchClient, push_client::PushClient,
    },
    bytestream::{WriteRequest, byte_stream_client::ByteStreamClient},
    reapi::{
        ActionResult, BatchUpdateBlobsRequest, FindMissingBlobsRequest, GetActionResultRequest,
        GetCapabilitiesRequest, UpdateActionResultRequest, action_cache_client::ActionCacheClient,
        capabilities_client::CapabilitiesClient,
        content_addressable_storage_client::ContentAddressableStorageClient as Cas,
    },
};

use crate::{
    requests,
    support::{Server, code, sample, wire},
};

const RULES: &str = "[[instance]]\nname = 'buck'\ndigest_function = 'blake3'\n";

/// The protocol's value for an unspecified digest function.
const UNSET: i32 = 0;
const BLAKE3: i32 = DigestFunction::Blake3 as i32;
const SHA256: i32 = DigestFunction::Sha256 as i32;

async fn server() -> Server {
    Server::with_rules(ApiConfig::default(), Settings::default(), RULES).await
}

fn blake3(bytes: &[u8]) -> Digest {
    let space = Keyspace::SHARED.hashed_by(DigestFunction::Blake3);
    Digest::of_within(bytes, space)
}

async fn has(server: &Server, instance: &str, function: i32, blob: Digest) -> bool {
    let request = FindMissingBlobsRequest {
        instance_name: instance.into(),
        blob_digests: vec![wire(blob)],
        digest_function: function,
    };
    let mut client = Cas::new(server.channel.clone());
    let missing = client.find_missing_blobs(request).await.unwrap();
    let missing = missing.into_inner();
    missing.missing_blob_digests.is_empty()
}

/// Uploads a blob in a batch, and returns the blob's status.
async fn upload(server: &Server, function: i32, digest: Digest, data: &[u8]) -> Code {
    let request = BatchUpdateBlobsRequest {
        digest_function: function,
        ..requests::batch_update([(digest, data.to_vec().into())])
    };
    let mut client = Cas::new(server.channel.clone());
    let response = client.batch_update_blobs(request).await.unwrap();
    let response = response.into_inner();
    Code::from(
        response.responses[0]
            .status
            .as_ref()
            .map_or(0, |status| status.code),
    )
}

#[tokio::test]
async fn an_instance_has_a_function_for_those_who_name_none() {
    let server = server().await;
    let data = sample(1, 1_000);
    let sha = Digest::of(&data);
    let blake = blake3(&data);
    assert_eq!(upload(&server, BLAKE3, blake, &data).await, Code::Ok);
    assert_eq!(
        upload(&server, BLAKE3, sha, &data).await,
        Code::InvalidArgument
    );
    for (instance, function, digest, expected) in [
        ("", BLAKE3, blake, true),
        ("", UNSET, blake, false),
        ("", SHA256, blake, false),
        ("", UNSET, sha, false),
        ("buck", UNSET, blake, true),
        ("buck/below", UNSET, blake, true),
        ("buck", SHA256, blake, false),
    ] {
        let found = has(&server, instance, function, digest).await;
        assert_eq!(found, expected, "{instance:?} {function} {digest}");
    }
    let mut client = CapabilitiesClient::new(server.channel.clone());
    for (instance, expected) in [("", [SHA256, BLAKE3]), ("buck", [BLAKE3, SHA256])] {
        let request = GetCapabilitiesRequest {
            instance_name: instance.into(),
        };
        let told = client.get_capabilities(request).await.unwrap().into_inner();
        let told = told.cache_capabilities.unwrap().digest_functions;
        assert_eq!(told, expected, "{instance:?}");
    }
}

#[tokio::test]
async fn streams_name_the_function_or_leave_it_to_the_instance() {
    let server = server().await;
    let mut client = ByteStreamClient::new(server.channel.clone());
    for (seed, len, prefix, function) in [
        (2, 1_000, "", "blake3/"),
        (3, 3 << 20, "", "blake3/"),
        (4, 1_000, "buck/", ""),
        (5, 3 << 20, "buck/", ""),
    ] {
        let data = sample(seed, len);
        let digest = blake3(&data);
        let write = WriteRequest {
            resource_name: format!("{prefix}uploads/u/blobs/{function}{digest}"),
            finish_write: true,
            data: data.clone(),
            ..Default::default()
        };
        let written = client.write(tokio_stream::iter([write])).await.unwrap();
        assert_eq!(written.into_inner().committed_size, len as i64);
        for name in [
            format!("blobs/blake3/{digest}"),
            format!("buck/blobs/{digest}"),
        ] {
            let request = requests::read(name);
            let mut stream = client.read(request).await.unwrap().into_inner();
            let mut read = Vec::new();
            while let Some(part) = stream.message().await.unwrap() {
                read.extend_from_slice(&part.data);
            }
            assert!(read == data, "{digest}");
        }
        let request = requests::read(format!("blobs/{digest}"));
        assert_eq!(code(client.read(request).await), Code::NotFound);
    }
}

#[tokio::test]
async fn results_belong_to_their_function() {
    let server = server().await;
    let mut client = ActionCacheClient::new(server.channel.clone());
    let output = sample(6, 100);
    let action = blake3(b"action");
    assert_eq!(
        upload(&server, BLAKE3, blake3(&output), &output).await,
        Code::Ok
    );
    let result = ActionResult {
        stdout_digest: Some(wire(blake3(&output))),
        ..Default::default()
    };
    let update = UpdateActionResultRequest {
        digest_function: BLAKE3,
        ..requests::update_result(action, result.clone())
    };
    client.update_action_result(update).await.unwrap();
    let asked = |function| GetActionResultRequest {
        action_digest: Some(wire(action)),
        digest_function: function,
        ..Default::default()
    };
    let found = client.get_action_result(asked(BLAKE3)).await.unwrap();
    assert_eq!(found.into_inner().stdout_digest, result.stdout_digest);
    let missed = client.get_action_result(asked(UNSET)).await;
    assert_eq!(code(missed), Code::NotFound);
}

/// A push stores a manifest of the ref's blobs, which has to match its own digest as well.
#[tokio::test]
async fn refs_keep_blobs_of_their_function() {
    let server = server().await;
    let blobs = [sample(7, 100), sample(8, 100)];
    for blob in &blobs {
        assert_eq!(upload(&server, BLAKE3, blake3(blob), blob).await, Code::Ok);
    }
    let [target, needed] = blobs.map(|blob| wire(blake3(&blob)));
    let uris = vec!["urn:a".to_owned()];
    let push = PushBlobRequest {
        uris: uris.clone(),
        blob_digest: Some(target.clone()),
        references_blobs: vec![needed],
        digest_function: BLAKE3,
        ..Default::default()
    };
    let mut client = PushClient::new(server.channel.clone());
    client.push_blob(push).await.unwrap();
    let fetch = FetchBlobRequest {
        uris,
        digest_function: BLAKE3,
        ..Default::default()
    };
    let mut client = FetchClient::new(server.channel.clone());
    let found = client.fetch_blob(fetch).await.unwrap().into_inner();
    assert_eq!(found.blob_digest, Some(target));
    assert_eq!(found.digest_function, BLAKE3);

    let stored: Vec<_> = server.store.inner.digests().into_iter().collect();
    assert_eq!(stored.len(), 3, "two blobs and their manifest");
    let read = server.store.inner.get_batch(&stored).await;
    for (digest, bytes) in stored.into_iter().zip(read) {
        assert_eq!(Digest::of_within(&bytes.unwrap(), digest.space), digest);
    }
}
