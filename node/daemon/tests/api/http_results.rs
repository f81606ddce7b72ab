//! Protects: a result that one protocol has stored is found by the other, as Protobuf and as JSON,
//! and only while its blobs are present.

use bytes::Bytes;
use http::Request;
use prost::Message;
use serde_json::{Value, json};
use weir_core::Digest;
use weir_proto::reapi::{
    ActionResult, ExecutedActionMetadata, GetActionResultRequest, OutputDirectory, OutputFile,
    UpdateActionResultRequest, action_cache_client::ActionCacheClient,
};

use crate::{
    requests,
    support::{Server, sample, wire},
};

const JSON: &str = "application/json";

fn path(action: Digest) -> String {
    format!("/main/ac/{}", action.hash_hex())
}

fn result(output: Digest, exit_code: i32) -> ActionResult {
    ActionResult {
        output_files: vec![OutputFile {
            path: "out".into(),
            digest: Some(wire(output)),
            is_executable: true,
            ..OutputFile::default()
        }],
        exit_code,
        execution_metadata: Some(ExecutedActionMetadata::default()),
        ..ActionResult::default()
    }
}

async fn by_grpc(server: &Server, action: Digest) -> ActionResult {
    let request = GetActionResultRequest {
        instance_name: "main".into(),
        action_digest: Some(wire(action)),
        ..GetActionResultRequest::default()
    };
    let mut client = ActionCacheClient::new(server.channel.clone());
    let found = client.get_action_result(request).await;
    found.unwrap().into_inner()
}

#[tokio::test]
async fn results_go_in_and_out_by_either_protocol() {
    let server = Server::start().await;
    let action = Digest::of(b"action");
    let output = server.put(sample(1, 100)).await;
    let path = path(action);
    let missed = server.http(Request::get(&path), "").await;
    assert_eq!(missed.status(), 404);

    let first = result(output, 1);
    let request = UpdateActionResultRequest {
        instance_name: "main".into(),
        ..requests::update_result(action, first.clone())
    };
    let mut client = ActionCacheClient::new(server.channel.clone());
    client.update_action_result(request).await.unwrap();
    let found = server.http(Request::get(&path), "").await;
    assert_eq!(found.status(), 200);
    assert_eq!(ActionResult::decode(found.body().clone()).unwrap(), first);
    let asking = Request::get(&path).header("accept", JSON);
    let found = server.http(asking, "").await;
    let found: Value = serde_json::from_slice(found.body()).unwrap();
    let expected = json!({
        "outputFiles": [{
            "path": "out",
            "digest": {"hash": output.hash_hex(), "sizeBytes": "100"},
            "isExecutable": true,
        }],
        "exitCode": 1,
        "executionMetadata": {},
    });
    assert_eq!(found, expected);

    let second = result(output, 2);
    let stored = server
        .http(Request::put(&path), second.encode_to_vec())
        .await;
    assert_eq!(stored.status(), 200, "{stored:?}");
    assert_eq!(by_grpc(&server, action).await, second);
    let mut third = expected;
    third["exitCode"] = json!(3);
    let request = Request::put(&path).header("content-type", "application/json; charset=utf-8");
    let stored = server.http(request, third.to_string()).await;
    assert_eq!(stored.status(), 200, "{stored:?}");
    assert_eq!(by_grpc(&server, action).await, result(output, 3));

    // HTTP clients do not know the action's size, so it is ignored for all clients.
    let other = Digest { size: 7, ..action };
    assert_eq!(by_grpc(&server, other).await, result(output, 3));
    let head = server.http(Request::head(&path), "").await;
    assert_eq!(head.status(), 200);
    assert!(server.store.inner.remove(output));
    for request in [Request::get(&path), Request::head(&path)] {
        assert_eq!(server.http(request, "").await.status(), 404);
    }
}

#[tokio::test]
async fn what_is_no_result_is_refused() {
    let server = Server::start().await;
    let path = path(Digest::of(b"action"));
    let absent = ActionResult {
        output_directories: vec![OutputDirectory {
            tree_digest: Some(wire(Digest::of(b"never uploaded"))),
            ..OutputDirectory::default()
        }],
        ..ActionResult::default()
    };
    let stored_by_ccache = Bytes::from_static(b"\xcc\xac\x01\x00 an object file");
    for (kind, body, status, says) in [
        ("", stored_by_ccache, 400, "/kv/SPACE/"),
        (
            JSON,
            Bytes::from_static(b"{\"files\": []}"),
            400,
            "/kv/SPACE/",
        ),
        (JSON, Bytes::from_static(b"{} {}"), 400, "/kv/SPACE/"),
        ("", absent.encode_to_vec().into(), 409, "upload it"),
        ("", vec![0; 17 << 20].into(), 413, "api.max_result_bytes"),
        (JSON, vec![0; 5 << 20].into(), 413, "use Protobuf"),
    ] {
        let request = Request::put(&path).header("content-type", kind);
        let rejected = server.http(request, body).await;
        let text = str::from_utf8(rejected.body()).unwrap();
        assert_eq!(rejected.status(), status, "{text}");
        assert!(text.contains(says), "{text}");
    }
    assert_eq!(server.store.inner.digests(), []);
}
