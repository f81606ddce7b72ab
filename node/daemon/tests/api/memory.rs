//! Protects: clients that do not read their responses or do not finish their uploads cannot starve
//! other clients of memory.

use std::time::Duration;

use http::Request;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tonic::Code;
use weir_core::Digest;
use weir_daemon::config::ApiConfig;
use weir_metadata::Settings;
use weir_proto::reapi::{
    ActionResult, OutputFile, UpdateActionResultRequest, action_cache_client::ActionCacheClient,
    content_addressable_storage_client::ContentAddressableStorageClient as CasClient,
};

use crate::{
    requests,
    support::{Server, code, directory, sample},
};

fn update(result: ActionResult) -> UpdateActionResultRequest {
    requests::update_result(Digest::of(b"action"), result)
}

#[tokio::test]
async fn unread_responses_leave_the_budget_to_others_and_still_arrive() {
    let config = ApiConfig {
        memory_bytes: 16 << 20,
        overload_patience_seconds: 1,
        ..ApiConfig::default()
    };
    let server = Server::with(config, Settings::default()).await;
    let mut results = ActionCacheClient::new(server.channel.clone());
    let large = ActionResult {
        stdout_raw: sample(1, 2 << 20),
        ..Default::default()
    };
    results.update_action_result(update(large)).await.unwrap();
    let get = requests::get_result(Digest::of(b"action"));
    // Each call needs the whole budget.
    let root = server.put(directory(&[Digest::of(b"file")], &[])).await;
    let tree = requests::get_tree(root);
    let mut idle = CasClient::new(server.narrow_channel().await);
    let mut unread = Vec::new();
    for _ in 0..4 {
        unread.push(idle.get_tree(tree.clone()).await.unwrap().into_inner());
    }
    let found = results.get_action_result(get).await.unwrap().into_inner();
    assert_eq!(found.stdout_raw.len(), 2 << 20);
    for mut pages in unread {
        assert_eq!(pages.message().await.unwrap().unwrap().directories.len(), 1);
    }
}

/// Sends the head of an upload of 8 MiB; returns the status line of the first response.
async fn announce(server: &Server, path: &str) -> (TcpStream, String) {
    let host = server.endpoint.uri().authority().unwrap();
    let mut stream = TcpStream::connect(host.as_str()).await.unwrap();
    let head = format!(
        "PUT {path} HTTP/1.1\r\nhost: {host}\r\ncontent-length: 8388608\r\nexpect: 100-continue\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    (stream, String::from_utf8_lossy(&status).into())
}

fn upload_paths(number: u64) -> [String; 2] {
    let hash = Digest::of(&number.to_le_bytes()).hash_hex();
    ["cas", "kv/space"].map(|prefix| format!("/{prefix}/{hash}"))
}

#[tokio::test]
async fn unfinished_uploads_leave_the_budget_to_others() {
    let config = ApiConfig {
        memory_bytes: 4 << 20,
        ..ApiConfig::default()
    };
    let server = Server::with(config, Settings::default()).await;
    let mut unfinished = Vec::new();
    for path in (0..20).flat_map(upload_paths) {
        let (mut stream, status) = announce(&server, &path).await;
        assert_eq!(status, "HTTP/1.1 100");
        stream.write_all(&sample(1, 300_000)).await.unwrap();
        unfinished.push(stream);
    }
    let value = sample(2, 6 << 20);
    let put = server.http(Request::put("/kv/space/other"), value.clone());
    // Well before the others time out.
    let put = timeout(Duration::from_secs(30), put).await.unwrap();
    assert!(put.status().is_success());
    let read = server.http(Request::get("/kv/space/other"), "").await;
    assert!(*read.body() == value);
}

#[tokio::test]
async fn a_client_that_waits_to_continue_is_rejected_before_it_sends_the_body() {
    let server = Server::start().await;
    server.store.lose_quorum(true);
    // A value is acknowledged and dropped, so that its client keeps using the cache.
    for (path, status) in upload_paths(0).iter().zip(["HTTP/1.1 503", "HTTP/1.1 202"]) {
        assert_eq!(announce(&server, path).await.1, status, "{path}");
    }
}

#[tokio::test]
async fn a_result_of_empty_entries_is_rejected_before_it_is_decoded() {
    let server = Server::start().await;
    let result = ActionResult {
        output_files: vec![OutputFile::default(); 100_001],
        ..Default::default()
    };
    let mut results = ActionCacheClient::new(server.channel.clone());
    let stored = results.update_action_result(update(result)).await;
    assert_eq!(code(stored.map(drop)), Code::InvalidArgument);
}
