//! Protects: responses count against the memory budget, and clients that do not read them
//! cannot keep that memory from others.

use tonic::{Code, Request};
use weir_cluster::{Digest, state::Settings};
use weir_node::config::ApiConfig;
use weir_proto::reapi::{
    ActionResult, GetActionResultRequest, GetTreeRequest, OutputFile, UpdateActionResultRequest,
    action_cache_client::ActionCacheClient,
    content_addressable_storage_client::ContentAddressableStorageClient as CasClient,
};

use crate::support::{Server, code, directory, sample, wire};

fn update(result: ActionResult) -> UpdateActionResultRequest {
    UpdateActionResultRequest {
        action_digest: Some(wire(Digest::of(b"action"))),
        action_result: Some(result),
        ..Default::default()
    }
}

#[tokio::test]
async fn an_action_result_is_read_only_within_the_budget() {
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
    let get = GetActionResultRequest {
        action_digest: Some(wire(Digest::of(b"action"))),
        ..Default::default()
    };
    // An unread tree holds the whole budget.
    let root = server.put(directory(&[Digest::of(b"file")], &[])).await;
    let tree = GetTreeRequest {
        root_digest: Some(wire(root)),
        ..Default::default()
    };
    let mut idle = CasClient::new(server.narrow_channel().await);
    let unread = idle.get_tree(tree).await.unwrap();
    assert_eq!(
        code(results.get_action_result(get.clone()).await),
        Code::NotFound
    );
    drop(unread);
    let found = results.get_action_result(get).await.unwrap().into_inner();
    assert_eq!(found.stdout_raw.len(), 2 << 20);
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

mod slow {
    use super::*;

    #[tokio::test]
    async fn unread_responses_lose_their_memory_when_others_need_it() {
        // Enough for four trees.
        let config = ApiConfig {
            memory_bytes: 64 << 20,
            overload_patience_seconds: 4,
            ..ApiConfig::default()
        };
        let hash = Digest::of(b"other").hash_hex();
        let token = format!("[[token]]\nname = 'other'\nsha256 = '{hash}'\n");
        let rules = token + "[[rule]]\nwho = 'anyone'\nmay = 'pull'\n";
        let server = Server::with_rules(config, Settings::default(), &rules).await;
        let root = server.put(directory(&[Digest::of(b"file")], &[])).await;
        let request = GetTreeRequest {
            root_digest: Some(wire(root)),
            ..Default::default()
        };
        let mut idle = CasClient::new(server.narrow_channel().await);
        let mut unread = Vec::new();
        for _ in 0..4 {
            unread.push(idle.get_tree(request.clone()).await.unwrap());
        }
        let mut request = Request::new(request);
        let token = "Bearer other".parse().unwrap();
        request.metadata_mut().insert("authorization", token);
        let mut other = CasClient::new(server.channel.clone());
        let mut pages = other.get_tree(request).await.unwrap().into_inner();
        assert_eq!(pages.message().await.unwrap().unwrap().directories.len(), 1);
    }
}
