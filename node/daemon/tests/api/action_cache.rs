//! Protects: a result is returned as it was stored, and only while all blobs that it references are
//! present.

use bytes::Bytes;
use prost::Message;
use tonic::{Code, transport::Channel};
use weir_core::{Digest, blob::put_bytes};
use weir_daemon::config::ApiConfig;
use weir_metadata::{Command, ContentHash, Settings, consensus::Consensus};
use weir_proto::reapi::{
    ActionResult, ExecutedActionMetadata, GetActionResultRequest, OutputDirectory, OutputFile,
    Tree, UpdateActionResultRequest, action_cache_client::ActionCacheClient,
};

use crate::{
    cluster::Cluster,
    requests,
    support::{Server, code, directory, sample, until, wire},
};

const INSTANCE: &str = "main";

pub(crate) fn client(server: &Server) -> ActionCacheClient<Channel> {
    ActionCacheClient::new(server.channel.clone())
}

pub(crate) fn asked(action: Digest) -> GetActionResultRequest {
    GetActionResultRequest {
        instance_name: INSTANCE.into(),
        action_digest: Some(wire(action)),
        ..GetActionResultRequest::default()
    }
}

pub(crate) async fn update(server: &Server, action: Digest, result: &ActionResult) -> ActionResult {
    let request = UpdateActionResultRequest {
        instance_name: INSTANCE.into(),
        ..requests::update_result(action, result.clone())
    };
    let stored = client(server).update_action_result(request).await;
    stored.unwrap().into_inner()
}

pub(crate) fn file(path: &str, digest: Digest) -> OutputFile {
    OutputFile {
        path: path.into(),
        digest: Some(wire(digest)),
        ..OutputFile::default()
    }
}

#[tokio::test]
async fn repeated_hits_share_a_check_until_a_purge_but_only_with_several_copies() {
    for (nodes, is_cached) in [(3, true), (1, false)] {
        let cluster = Cluster::with(nodes, ApiConfig::default(), Settings::default()).await;
        let output = put_bytes(&cluster.gateway, sample(1, 100)).await.unwrap();
        let holds = async || cluster.stores.values().all(|store| store.contains(output));
        until("every copy is written", holds).await;
        let action = Digest::of(b"action");
        let request = UpdateActionResultRequest {
            instance_name: INSTANCE.into(),
            ..requests::update_result(
                action,
                ActionResult {
                    output_files: vec![file("out", output)],
                    ..ActionResult::default()
                },
            )
        };
        let mut client = ActionCacheClient::new(cluster.channel.clone());
        client.update_action_result(request).await.unwrap();
        client.get_action_result(asked(action)).await.unwrap();
        assert!(cluster.stores.values().all(|store| store.remove(output)));
        let second = client.get_action_result(asked(action)).await;
        assert_eq!(second.is_ok(), is_cached, "{nodes} nodes");
        let hashes = [ContentHash(output.hash)].into();
        cluster
            .consensus
            .propose(Command::PurgeBlob { hashes, at: 1 })
            .await
            .unwrap();
        assert_eq!(
            code(client.get_action_result(asked(action)).await),
            Code::NotFound
        );
    }
}

#[tokio::test]
async fn a_result_comes_back_while_it_is_whole() {
    let server = Server::start().await;
    let action = Digest::of(b"action");
    let missed = client(&server).get_action_result(asked(action)).await;
    assert_eq!(code(missed), Code::NotFound);

    let in_file = server.put(sample(1, 100)).await;
    let in_tree = server.put(sample(2, 100)).await;
    let root = directory(&[in_tree], &[]);
    let tree = Tree {
        root: Some(Message::decode(root).unwrap()),
        children: Vec::new(),
    };
    let tree = server.put(tree.encode_to_vec()).await;
    let stdout = server.put(&b"built"[..]).await;
    let mut result = ActionResult {
        output_files: vec![file("out", in_file), file("empty", Digest::EMPTY)],
        output_directories: vec![OutputDirectory {
            path: "tree".into(),
            tree_digest: Some(wire(tree)),
            ..OutputDirectory::default()
        }],
        stdout_digest: Some(wire(stdout)),
        exit_code: 3,
        ..ActionResult::default()
    };
    let answered = update(&server, action, &result).await;
    // Buck2 requires this field.
    result.execution_metadata = Some(ExecutedActionMetadata::default());
    assert_eq!(answered, result);
    let found = client(&server).get_action_result(asked(action)).await;
    assert_eq!(found.unwrap().into_inner(), result);

    let inline = GetActionResultRequest {
        inline_stdout: true,
        inline_output_files: vec!["out".into(), "none".into()],
        ..asked(action)
    };
    let found = client(&server).get_action_result(inline).await;
    let mut filled = result.clone();
    filled.stdout_raw = Bytes::from_static(b"built");
    filled.output_files[0].contents = sample(1, 100);
    assert_eq!(found.unwrap().into_inner(), filled);

    let elsewhere = GetActionResultRequest {
        instance_name: "other".into(),
        ..asked(action)
    };
    let missed = client(&server).get_action_result(elsewhere).await;
    assert_eq!(code(missed), Code::NotFound);

    for blob in [in_file, in_tree, tree, stdout] {
        let bytes = weir_core::blob::BlobStore::get_batch(&server.store.inner, &[blob]).await;
        assert!(server.store.inner.remove(blob));
        let missed = client(&server).get_action_result(asked(action)).await;
        assert_eq!(code(missed), Code::NotFound, "{blob}");
        server.put(bytes[0].clone().unwrap()).await;
        let found = client(&server).get_action_result(asked(action)).await;
        assert!(found.is_ok(), "{blob}");
    }

    server.store.lose_quorum(true);
    let missed = client(&server).get_action_result(asked(action)).await;
    assert_eq!(code(missed), Code::NotFound, "a doubt is a miss");
}

#[tokio::test]
async fn the_last_result_counts_and_large_ones_fit() {
    let server = Server::start().await;
    let action = Digest::of(b"action");
    for (exit_code, bytes) in [(0, 10), (1, 2_000_000), (2, 0)] {
        let result = ActionResult {
            exit_code,
            stdout_raw: sample(1, bytes),
            execution_metadata: Some(ExecutedActionMetadata::default()),
            ..ActionResult::default()
        };
        assert_eq!(update(&server, action, &result).await, result);
        let found = client(&server).get_action_result(asked(action)).await;
        assert_eq!(found.unwrap().into_inner(), result);
    }
}

#[tokio::test]
async fn a_result_whose_directory_is_absent_is_refused() {
    let server = Server::start().await;
    let absent = OutputDirectory {
        tree_digest: Some(wire(Digest::of(b"never uploaded"))),
        ..OutputDirectory::default()
    };
    let request = requests::update_result(
        Digest::of(b"action"),
        ActionResult {
            output_directories: vec![absent],
            ..ActionResult::default()
        },
    );
    let rejected = client(&server).update_action_result(request).await;
    assert_eq!(code(rejected), Code::FailedPrecondition);
}

#[tokio::test]
async fn inline_contents_can_be_read_by_their_digests() {
    let server = Server::start().await;
    let action = Digest::of(b"action");
    let contents = sample(1, 100);
    let stdout = sample(2, 100);
    let blobs = [Digest::of(&contents), Digest::of(&stdout)];
    let mut result = ActionResult {
        output_files: vec![OutputFile {
            contents,
            ..file("out", blobs[0])
        }],
        stdout_raw: stdout,
        stdout_digest: Some(wire(blobs[1])),
        ..ActionResult::default()
    };
    for blob in blobs {
        update(&server, action, &result).await;
        assert!(
            client(&server)
                .get_action_result(asked(action))
                .await
                .is_ok()
        );
        assert!(server.store.inner.remove(blob), "{blob} was not stored");
        let missed = client(&server).get_action_result(asked(action)).await;
        assert_eq!(code(missed), Code::NotFound);
    }
    result.output_files[0].contents = sample(3, 100);
    let mismatch = requests::update_result(action, result);
    let rejected = client(&server).update_action_result(mismatch).await;
    assert_eq!(code(rejected), Code::InvalidArgument);
}

/// Otherwise one blob could be inlined in a response any number of times.
#[tokio::test]
async fn files_with_the_same_path_get_no_contents_of_each_other() {
    let server = Server::start().await;
    let action = Digest::of(b"action");
    let blob = server.put(sample(1, 100)).await;
    let result = ActionResult {
        output_files: vec![file("out", blob), file("out", Digest::EMPTY)],
        ..ActionResult::default()
    };
    let stored = update(&server, action, &result).await;
    let inline = GetActionResultRequest {
        inline_output_files: vec!["out".into()],
        ..asked(action)
    };
    let found = client(&server).get_action_result(inline).await;
    assert_eq!(found.unwrap().into_inner(), stored);
}

#[tokio::test]
async fn an_update_without_a_result_is_no_empty_result() {
    let server = Server::start().await;
    let action = Digest::of(b"action");
    let request = UpdateActionResultRequest {
        instance_name: INSTANCE.into(),
        action_digest: Some(wire(action)),
        ..UpdateActionResultRequest::default()
    };
    let rejected = client(&server).update_action_result(request).await;
    assert_eq!(code(rejected), Code::InvalidArgument);
    let found = client(&server).get_action_result(asked(action)).await;
    assert_eq!(code(found), Code::NotFound);
    update(&server, action, &ActionResult::default()).await;
}
