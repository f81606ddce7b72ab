//! Protects: every method requires its permission in the named instance, and a caller without it
//! changes nothing. Every new method has to be added to the table.

use std::collections::BTreeMap;

use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::{
    Code, Request, Status,
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};
use tonic_reflection::pb::v1::{
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};
use weir_core::Digest;
use weir_daemon::config::ApiConfig;
use weir_metadata::Settings;
use weir_proto::{
    asset::{
        FetchBlobRequest, FetchDirectoryRequest, PushBlobRequest, PushDirectoryRequest,
        fetch_client::FetchClient, push_client::PushClient,
    },
    buildstream::v2::{
        GetReferenceRequest, StatusRequest, UpdateReferenceRequest,
        reference_storage_client::ReferenceStorageClient,
    },
    bytestream::{QueryWriteStatusRequest, WriteRequest, byte_stream_client::ByteStreamClient},
    reapi::{
        BatchReadBlobsRequest, BatchUpdateBlobsRequest, FindMissingBlobsRequest,
        GetActionResultRequest, GetCapabilitiesRequest, GetTreeRequest, SpliceBlobRequest,
        SplitBlobRequest, UpdateActionResultRequest, action_cache_client::ActionCacheClient,
        capabilities_client::CapabilitiesClient,
        content_addressable_storage_client::ContentAddressableStorageClient as Cas,
    },
};

use crate::{
    discovery::ask,
    requests,
    support::{Server, directory, sample, wire},
};

/// Permissions in ascending order. Each caller has the token that is named after its permission.
const RIGHTS: [&str; 5] = ["nothing", "pull", "store", "push", "admin"];

/// Every method, with the permission that it requires.
const NEEDED: [(&str, &str); 19] = [
    ("GetCapabilities", "nothing"),
    ("FindMissingBlobs", "pull"),
    ("BatchReadBlobs", "pull"),
    ("GetTree", "pull"),
    ("SplitBlob", "pull"),
    ("Read", "pull"),
    ("GetActionResult", "pull"),
    ("FetchBlob", "pull"),
    ("FetchDirectory", "pull"),
    ("GetReference", "pull"),
    ("BatchUpdateBlobs", "store"),
    ("SpliceBlob", "store"),
    ("Write", "store"),
    ("QueryWriteStatus", "store"),
    ("UpdateActionResult", "push"),
    ("PushBlob", "push"),
    ("PushDirectory", "push"),
    ("UpdateReference", "push"),
    // Says whether the caller may push.
    ("Status", "nothing"),
];

#[derive(Clone)]
struct Bearer(&'static str);

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if !self.0.is_empty() {
            let value = format!("Bearer {}", self.0).parse().unwrap();
            request.metadata_mut().insert("authorization", value);
        }
        Ok(request)
    }
}

type Client = InterceptedService<Channel, Bearer>;

/// Returns rules that give each token its permission in the instance `own`, and grant nothing else.
fn rules() -> String {
    let entry = |right: &str| {
        let hash = Digest::of(right.as_bytes()).hash_hex();
        format!(
            "[[rule]]\nwho = \"token:{right}\"\ninstance = \"own\"\nmay = \"{right}\"\n\
             [[token]]\nname = \"{right}\"\nsha256 = \"{hash}\"\n"
        )
    };
    RIGHTS.map(entry).concat()
}

async fn server() -> Server {
    Server::with_rules(ApiConfig::default(), Settings::default(), &rules()).await
}

/// Calls a method with valid arguments for this instance.
async fn call(client: Client, method: &str, instance: &str, blob: Digest) -> Result<(), Status> {
    let instance_name = instance.to_owned();
    let name = wire(blob);
    let uris = vec!["urn:test".to_owned()];
    let new = sample(9, 100);
    let resource = format!("{instance}/blobs/{}/{}", blob.hash_hex(), blob.size);
    let upload = format!(
        "{instance}/uploads/1/blobs/{}/100",
        Digest::of(&new).hash_hex()
    );
    match method {
        "GetCapabilities" => {
            let request = GetCapabilitiesRequest { instance_name };
            let mut client = CapabilitiesClient::new(client);
            client.get_capabilities(request).await.map(drop)
        }
        "FindMissingBlobs" => {
            let request = FindMissingBlobsRequest {
                instance_name,
                blob_digests: vec![name],
                ..Default::default()
            };
            Cas::new(client).find_missing_blobs(request).await.map(drop)
        }
        "BatchReadBlobs" => {
            let request = BatchReadBlobsRequest {
                instance_name,
                digests: vec![name],
                ..Default::default()
            };
            Cas::new(client).batch_read_blobs(request).await.map(drop)
        }
        "GetTree" => {
            let request = GetTreeRequest {
                instance_name,
                root_digest: Some(name),
                ..Default::default()
            };
            let mut pages = Cas::new(client).get_tree(request).await?.into_inner();
            pages.message().await.map(drop)
        }
        "SplitBlob" => {
            let request = SplitBlobRequest {
                instance_name,
                blob_digest: Some(name),
                ..Default::default()
            };
            Cas::new(client).split_blob(request).await.map(drop)
        }
        "SpliceBlob" => {
            let request = SpliceBlobRequest {
                instance_name,
                blob_digest: Some(name.clone()),
                chunk_digests: vec![name],
                ..Default::default()
            };
            Cas::new(client).splice_blob(request).await.map(drop)
        }
        "Read" => {
            let request = requests::read(resource);
            let mut client = ByteStreamClient::new(client);
            let mut parts = client.read(request).await?.into_inner();
            parts.message().await.map(drop)
        }
        "GetActionResult" => {
            let request = GetActionResultRequest {
                instance_name,
                action_digest: Some(name),
                ..Default::default()
            };
            ActionCacheClient::new(client)
                .get_action_result(request)
                .await
                .map(drop)
        }
        "UpdateActionResult" => {
            let request = UpdateActionResultRequest {
                instance_name,
                action_digest: Some(name),
                action_result: Some(Default::default()),
                ..Default::default()
            };
            ActionCacheClient::new(client)
                .update_action_result(request)
                .await
                .map(drop)
        }
        "FetchBlob" => {
            let request = FetchBlobRequest {
                instance_name,
                uris,
                ..Default::default()
            };
            FetchClient::new(client).fetch_blob(request).await.map(drop)
        }
        "FetchDirectory" => {
            let request = FetchDirectoryRequest {
                instance_name,
                uris,
                ..Default::default()
            };
            let mut client = FetchClient::new(client);
            client.fetch_directory(request).await.map(drop)
        }
        "GetReference" => {
            let key = "main".into();
            let request = GetReferenceRequest { instance_name, key };
            let mut client = ReferenceStorageClient::new(client);
            client.get_reference(request).await.map(drop)
        }
        "BatchUpdateBlobs" => {
            let request = BatchUpdateBlobsRequest {
                instance_name,
                ..requests::batch_update([(Digest::of(&new), new)])
            };
            Cas::new(client).batch_update_blobs(request).await.map(drop)
        }
        "Write" => {
            let message = WriteRequest {
                resource_name: upload,
                finish_write: true,
                data: new,
                ..Default::default()
            };
            let mut client = ByteStreamClient::new(client);
            let messages = tokio_stream::iter([message]);
            client.write(messages).await.map(drop)
        }
        "QueryWriteStatus" => {
            let request = QueryWriteStatusRequest {
                resource_name: upload,
            };
            let mut client = ByteStreamClient::new(client);
            client.query_write_status(request).await.map(drop)
        }
        "PushBlob" => {
            let request = PushBlobRequest {
                instance_name,
                uris,
                blob_digest: Some(name),
                ..Default::default()
            };
            PushClient::new(client).push_blob(request).await.map(drop)
        }
        "PushDirectory" => {
            let request = PushDirectoryRequest {
                instance_name,
                uris,
                root_directory_digest: Some(name),
                ..Default::default()
            };
            let mut client = PushClient::new(client);
            client.push_directory(request).await.map(drop)
        }
        "UpdateReference" => {
            let request = UpdateReferenceRequest {
                instance_name,
                keys: vec!["main".into()],
                digest: Some(name),
            };
            let mut client = ReferenceStorageClient::new(client);
            client.update_reference(request).await.map(drop)
        }
        "Status" => {
            let request = StatusRequest { instance_name };
            let mut client = ReferenceStorageClient::new(client);
            client.status(request).await.map(drop)
        }
        other => Err(Status::unimplemented(other)),
    }
}

#[tokio::test]
async fn every_method_needs_its_right_in_the_instance_that_is_named() {
    let server = server().await;
    let root = server.put(directory(&[], &[])).await;
    let rank = |right: &str| RIGHTS.iter().position(|known| *known == right).unwrap();
    for (method, needed) in NEEDED {
        for (token, right) in RIGHTS
            .map(|right| (right, right))
            .into_iter()
            .chain([("", "nothing"), ("no such token", "nothing")])
        {
            for instance in ["own", "own/below", "foreign"] {
                let client = InterceptedService::new(server.channel.clone(), Bearer(token));
                let before = server.store.inner.digests();
                let response = call(client, method, instance, root).await;
                let is_own = instance != "foreign";
                let may = needed == "nothing" || (is_own && rank(right) >= rank(needed));
                let code = response.as_ref().err().map_or(Code::Ok, Status::code);
                let is_denied = matches!(code, Code::PermissionDenied | Code::Unauthenticated);
                let cell = format!("{method} in {instance} by {token:?}: {response:?}");
                assert_eq!(is_denied, !may, "{cell}");
                // An authenticated caller is not prompted for other credentials.
                if is_denied {
                    let is_known = RIGHTS.contains(&token);
                    assert_eq!(code == Code::PermissionDenied, is_known, "{cell}");
                    assert_eq!(server.store.inner.digests(), before, "{cell}");
                }
            }
        }
    }
}

/// The table must list the methods of all services that reflection reports.
#[tokio::test]
async fn the_table_has_every_method() {
    let server = server().await;
    let list = ask(&server, MessageRequest::ListServices(String::new())).await;
    let MessageResponse::ListServicesResponse(list) = list else {
        panic!("no list");
    };
    let served: Vec<_> = list.service.into_iter().map(|served| served.name).collect();
    let files = FileDescriptorSet::decode(weir_proto::DESCRIPTORS).unwrap();
    let mut methods = BTreeMap::new();
    for file in &files.file {
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            if served.contains(&name) {
                let names = service.method.iter().map(|method| method.name().to_owned());
                methods.extend(names.map(|method| (method, name.clone())));
            }
        }
    }
    let known = NEEDED.map(|(method, _)| method.to_owned());
    for (method, service) in &methods {
        assert!(
            known.contains(method),
            "{service} has {method}, which the table lacks"
        );
    }
    assert!(methods.len() > 10, "{methods:?}");
}

#[tokio::test]
async fn what_a_rule_skips_is_answered_and_not_kept() {
    let rules = "[[rule]]\nwho = \"anyone\"\nmay = \"pull\"\ndenied = \"skip\"\n";
    let server = Server::with_rules(ApiConfig::default(), Settings::default(), rules).await;
    let root = server.put(directory(&[], &[])).await;
    let before = server.store.inner.digests();
    let client = || InterceptedService::new(server.channel.clone(), Bearer(""));
    for method in ["BatchUpdateBlobs", "Write", "PushBlob", "UpdateReference"] {
        call(client(), method, "", root).await.expect(method);
    }
    assert_eq!(server.store.inner.digests(), before);
    let fetched = call(client(), "FetchBlob", "", root).await.unwrap_err();
    assert_eq!(fetched.code(), Code::NotFound);
}
