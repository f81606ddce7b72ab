//! Protects: an isolated instance shares no blob with other instances, and reveals none to them
//! through reads, FindMissingBlobs, skipped uploads or refs.

use bytes::Bytes;
use http::Request;
use tonic::{Code, Status};
use weir_core::Digest;
use weir_daemon::config::ApiConfig;
use weir_metadata::Settings;
use weir_proto::{
    asset::{
        FetchDirectoryRequest, PushDirectoryRequest, fetch_client::FetchClient,
        push_client::PushClient,
    },
    bytestream::{WriteRequest, byte_stream_client::ByteStreamClient},
    reapi::{
        BatchReadBlobsRequest, BatchUpdateBlobsRequest, FindMissingBlobsRequest, GetTreeRequest,
        content_addressable_storage_client::ContentAddressableStorageClient as Cas,
    },
};

use crate::{
    requests,
    support::{Server, directory, sample, wire},
};

const RULES: &str = "[[instance]]\nname = 'one'\ncas = 'isolated'\n\
                     [[instance]]\nname = 'two'\ncas = 'isolated'\n";

/// Instances, each with the namespace that it is in.
const INSTANCES: [(&str, u8); 5] = [
    ("", 0),
    ("open", 0),
    ("one", 1),
    ("one/below", 1),
    ("two", 2),
];

async fn server() -> Server {
    Server::with_rules(ApiConfig::default(), Settings::default(), RULES).await
}

/// The ways to request a blob, each of which reveals whether it is present.
const WAYS: [&str; 6] = [
    "FindMissingBlobs",
    "BatchReadBlobs",
    "Read",
    "GetTree",
    "GET",
    "HEAD",
];

async fn has(server: &Server, way: &str, instance: &str, blob: Digest) -> bool {
    let instance_name = instance.to_owned();
    let name = wire(blob);
    let mut cas = Cas::new(server.channel.clone());
    let response = match way {
        "GET" | "HEAD" => {
            let path = format!("/{instance}/cas/{}", blob.hash_hex());
            let request = Request::builder().method(way).uri(path);
            return server.http(request, "").await.status() == 200;
        }
        "FindMissingBlobs" => {
            let request = FindMissingBlobsRequest {
                instance_name,
                blob_digests: vec![name],
                ..Default::default()
            };
            let response = cas.find_missing_blobs(request).await.unwrap();
            return response.into_inner().missing_blob_digests.is_empty();
        }
        "BatchReadBlobs" => {
            let request = BatchReadBlobsRequest {
                instance_name,
                digests: vec![name],
                ..Default::default()
            };
            let response = cas.batch_read_blobs(request).await.unwrap().into_inner();
            let status = response.responses[0].status.clone().unwrap();
            match Code::from(status.code) {
                Code::Ok => Ok(()),
                code => Err(Status::new(code, status.message)),
            }
        }
        "Read" => {
            let resource_name = format!("{instance}/blobs/{}/{}", blob.hash_hex(), blob.size);
            let request = requests::read(resource_name.trim_start_matches('/').to_owned());
            let mut client = ByteStreamClient::new(server.channel.clone());
            client.read(request).await.map(drop)
        }
        _ => {
            let request = GetTreeRequest {
                instance_name,
                root_digest: Some(name),
                ..Default::default()
            };
            cas.get_tree(request).await.map(drop)
        }
    };
    if let Err(status) = &response {
        assert_eq!(
            status.code(),
            Code::NotFound,
            "{way} in {instance:?}: {status}"
        );
    }
    response.is_ok()
}

async fn upload(server: &Server, instance: &str, data: Bytes) -> Digest {
    let digest = Digest::of(&data);
    let request = BatchUpdateBlobsRequest {
        instance_name: instance.into(),
        ..requests::batch_update([(digest, data)])
    };
    let mut cas = Cas::new(server.channel.clone());
    let response = cas.batch_update_blobs(request).await.unwrap().into_inner();
    let status = response.responses[0].status.clone().unwrap();
    assert_eq!(status.code, 0, "{status:?}");
    digest
}

#[tokio::test]
async fn a_blob_is_seen_in_its_own_namespace_alone() {
    let server = server().await;
    for (number, (writer, own)) in (0_u8..).zip(INSTANCES) {
        // Use a directory, so that it can be requested in every way.
        let file = Digest::of(&[number]);
        let root = upload(&server, writer, directory(&[file], &[])).await;
        for (reader, other) in INSTANCES {
            for way in WAYS {
                let found = has(&server, way, reader, root).await;
                let cell = format!("{way} in {reader:?} of a blob of {writer:?}");
                assert_eq!(found, own == other, "{cell}");
            }
        }
    }
}

/// A node that skipped the upload would reveal that another instance has the blob.
#[tokio::test]
async fn an_upload_is_skipped_for_nothing_that_others_have() {
    let server = server().await;
    let data = sample(1, 2 << 20);
    let digest = Digest::of(&data);
    let half = data.slice(..1 << 20);
    let rest = data.slice(1 << 20..);
    let mut committed = Vec::new();
    for instance in ["one", "two", "open", "two/below"] {
        let name = format!(
            "{instance}/uploads/1/blobs/{}/{}",
            digest.hash_hex(),
            digest.size
        );
        // Send only the first half, which is enough if the blob is already present.
        let first = WriteRequest {
            resource_name: name.clone(),
            data: half.clone(),
            ..Default::default()
        };
        let second = WriteRequest {
            write_offset: half.len() as i64,
            finish_write: true,
            data: rest.clone(),
            ..Default::default()
        };
        let mut client = ByteStreamClient::new(server.channel.clone());
        let partial = client.write(tokio_stream::iter([first.clone()])).await;
        committed.push(partial.is_ok());
        let whole = client.write(tokio_stream::iter([first, second])).await;
        assert_eq!(
            whole.unwrap().into_inner().committed_size,
            digest.size as i64
        );
    }
    assert_eq!(committed, [false, false, false, true]);
}

#[tokio::test]
async fn a_ref_needs_the_blobs_of_its_own_instance() {
    let server = server().await;
    let file = upload(&server, "one", Bytes::from_static(b"built")).await;
    let root = upload(&server, "one", directory(&[file], &[])).await;
    let push = |instance: &str| PushDirectoryRequest {
        instance_name: instance.into(),
        uris: vec!["urn:built".into()],
        root_directory_digest: Some(wire(root)),
        ..Default::default()
    };
    let mut client = PushClient::new(server.channel.clone());
    for instance in ["", "two"] {
        let rejected = client.push_directory(push(instance)).await.unwrap_err();
        assert_eq!(rejected.code(), Code::NotFound, "{rejected}");
    }
    client.push_directory(push("one")).await.unwrap();
    let request = FetchDirectoryRequest {
        instance_name: "one".into(),
        uris: vec!["urn:built".into()],
        ..Default::default()
    };
    let mut client = FetchClient::new(server.channel.clone());
    let found = client.fetch_directory(request).await.unwrap().into_inner();
    assert_eq!(found.root_directory_digest, Some(wire(root)));
}
