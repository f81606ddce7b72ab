//! Protects: results and trees as large as clients produce are cached, and each limit is a setting
//! that its error names.

use bytes::Bytes;
use http::Request;
use prost::Message;
use tonic::{Code, Status, transport::Channel};
use weir_core::Digest;
use weir_daemon::config::ApiConfig;
use weir_metadata::Settings;
use weir_proto::reapi::{
    ActionResult, Directory, ExecutedActionMetadata, FileNode, GetActionResultRequest,
    OutputDirectory, OutputFile, Tree, action_cache_client::ActionCacheClient,
    content_addressable_storage_client::ContentAddressableStorageClient as CasClient,
};

use crate::{
    requests,
    support::{Server, directory, sample, wire},
};

const RECEIVED_BYTES: usize = 64 << 20;

/// Starts a server with the defaults of a node that has no cgroup limit.
async fn start(change: impl FnOnce(&mut ApiConfig)) -> Server {
    let mut config = ApiConfig {
        max_result_bytes: 16 << 20,
        memory_bytes: 512 << 20,
        ..ApiConfig::default()
    };
    change(&mut config);
    Server::with(config, Settings::default()).await
}

fn action() -> Digest {
    Digest::of(b"action")
}

fn results(server: &Server) -> ActionCacheClient<Channel> {
    ActionCacheClient::new(server.channel.clone()).max_decoding_message_size(RECEIVED_BYTES)
}

async fn update(server: &Server, result: &ActionResult) -> Result<(), Status> {
    let request = requests::update_result(action(), result.clone());
    results(server)
        .update_action_result(request)
        .await
        .map(drop)
}

async fn get(server: &Server) -> Option<ActionResult> {
    let request = GetActionResultRequest {
        action_digest: Some(wire(action())),
        inline_stdout: true,
        ..Default::default()
    };
    let found = results(server).get_action_result(request).await;
    found.ok().map(tonic::Response::into_inner)
}

/// Returns a result with `count` output files, each of which takes about 100 bytes.
fn with_files(count: usize, blob: Digest) -> ActionResult {
    let digest = Some(wire(blob));
    let file = |index| OutputFile {
        path: format!("bazel-out/lto/{index:08}.o"),
        digest: digest.clone(),
        ..Default::default()
    };
    ActionResult {
        output_files: (0..count).map(file).collect(),
        execution_metadata: Some(ExecutedActionMetadata::default()),
        ..Default::default()
    }
}

/// Returns a directory of about `kib` KiB, whose files have long names.
fn wide_directory(kib: usize, blob: Digest) -> Directory {
    let padding = "x".repeat(940);
    let file = |index| FileNode {
        name: format!("{index:08}{padding}"),
        digest: Some(wire(blob)),
        ..Default::default()
    };
    Directory {
        files: (0..kib).map(file).collect(),
        ..Default::default()
    }
}

async fn get_tree(channel: Channel, root: Digest) -> Result<Vec<Digest>, Status> {
    let mut client = CasClient::new(channel).max_decoding_message_size(RECEIVED_BYTES);
    let mut pages = client
        .get_tree(requests::get_tree(root))
        .await?
        .into_inner();
    let mut digests = Vec::new();
    while let Some(page) = pages.message().await? {
        let encoded = page.directories.iter().map(Message::encode_to_vec);
        digests.extend(encoded.map(|bytes| Digest::of(&bytes)));
    }
    Ok(digests)
}

async fn put_wide(server: &Server, kib: usize) -> Digest {
    let bytes = wide_directory(kib, Digest::of(b"file")).encode_to_vec();
    server.put(Bytes::from(bytes)).await
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_size_of_a_result_is_limited_by_its_setting() {
        let limit = 5 << 20;
        let server = start(|config| config.max_result_bytes = limit as u64).await;
        let path = format!("/ac/{}", action().hash_hex());
        for size in [limit, limit + 1, 2 * limit] {
            let result = ActionResult {
                // Its tag and length take five bytes.
                stdout_raw: vec![b'x'; size - 5].into(),
                ..Default::default()
            };
            assert_eq!(result.encoded_len(), size);
            let by_grpc = update(&server, &result).await;
            let by_http = server
                .http(Request::put(&path), result.encode_to_vec())
                .await;
            if size == limit {
                assert!(by_grpc.is_ok() && by_http.status() == 200, "{by_grpc:?}");
                continue;
            }
            let rejected = by_grpc.unwrap_err();
            assert_eq!(rejected.code(), Code::InvalidArgument);
            assert_eq!(by_http.status(), 413);
            for text in [rejected.message(), str::from_utf8(by_http.body()).unwrap()] {
                assert!(text.contains("api.max_result_bytes"), "{text}");
            }
        }
        let found = server.http(Request::get(&path), "").await;
        assert!(found.body().len() >= limit);
        let as_json = Request::get(&path).header("accept", "application/json");
        assert_eq!(server.http(as_json, "").await.status(), 406);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_size_of_a_tree_is_limited_by_its_setting() {
        let server = start(|config| config.closure_directory_bytes = 35 << 20).await;
        let blob = server.put(sample(1, 100)).await;
        let with_tree = |tree| ActionResult {
            output_directories: vec![OutputDirectory {
                tree_digest: Some(wire(tree)),
                ..Default::default()
            }],
            ..Default::default()
        };
        let tree = Tree {
            root: Some(wide_directory(34 << 10, blob)),
            children: Vec::new(),
        };
        let tree = server.put(tree.encode_to_vec()).await;
        assert!(tree.size > 32 << 20);
        // The second update waits for the memory of the first.
        let result = with_tree(tree);
        tokio::try_join!(update(&server, &result), update(&server, &result)).unwrap();
        assert!(get(&server).await.is_some());
        assert!(server.store.inner.remove(blob));
        assert!(get(&server).await.is_none());

        let larger = Digest {
            size: 36 << 20,
            ..tree
        };
        let rejected = update(&server, &with_tree(larger)).await.unwrap_err();
        let text = rejected.message();
        assert!(text.contains("api.closure_directory_bytes"), "{text}");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn get_tree_sends_a_directory_that_is_larger_than_a_page() {
        let server = start(|config| config.max_result_bytes = 6 << 20).await;
        let small = server.put(directory(&[Digest::of(b"file")], &[])).await;
        let below = [
            small,
            put_wide(&server, 3_500).await,
            put_wide(&server, 5_000).await,
        ];
        let root = server.put(directory(&[], &below)).await;
        let sent = get_tree(server.channel.clone(), root).await.unwrap();
        assert_eq!(sent, [&[root][..], &below].concat());

        let too_large = put_wide(&server, 7_000).await;
        let rejected = get_tree(server.channel.clone(), too_large).await;
        let rejected = rejected.unwrap_err();
        assert!(
            rejected.message().contains("api.max_result_bytes"),
            "{rejected}"
        );
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn an_unread_large_directory_counts_against_the_memory_budget() {
        // Two calls take 32 MiB, which leaves memory for one such directory.
        let server = start(|config| config.memory_bytes = 48 << 20).await;
        let root = put_wide(&server, 5_000).await;
        let mut idle = CasClient::new(server.narrow_channel().await);
        let unread = idle.get_tree(requests::get_tree(root)).await.unwrap();
        let rejected = get_tree(server.channel.clone(), root).await.unwrap_err();
        assert_eq!(rejected.code(), Code::ResourceExhausted);
        drop(unread);
        let is_sent = async || get_tree(server.channel.clone(), root).await.is_ok();
        crate::support::until("the memory is free", is_sent).await;
    }
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn a_result_of_more_than_100_000_files_is_cached() {
        let server = start(|_| {}).await;
        let blob = server.put(sample(1, 100)).await;
        let result = with_files(110_000, blob);
        update(&server, &result).await.unwrap();
        assert!(get(&server).await.unwrap() == result);
        assert!(server.store.inner.remove(blob));
        assert!(get(&server).await.is_none());
    }
}
