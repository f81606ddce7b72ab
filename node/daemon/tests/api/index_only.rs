//! Tests of refs whose blobs other servers store (the setting `refs.index_only`).
//!
//! Protects: an index accepts refs whose blobs are elsewhere, and every other instance still serves
//! only complete refs.

use tonic::{Code, Status};
use weir_core::Digest;
use weir_daemon::config::ApiConfig;
use weir_metadata::{Command, Settings, consensus::Consensus};
use weir_proto::asset::{
    FetchBlobRequest, FetchBlobResponse, PushBlobRequest, fetch_client::FetchClient,
};

use crate::{
    asset::{push, pusher},
    support::{Server, code, sample, wire},
};

async fn push_to(server: &Server, instance: &str, digest: Digest) -> Result<(), Status> {
    let request = PushBlobRequest {
        instance_name: instance.into(),
        references_directories: vec![wire(Digest::of(b"a directory that is elsewhere"))],
        ..push(&["x"], digest)
    };
    pusher(server).push_blob(request).await.map(drop)
}

async fn fetch_from(server: &Server, instance: &str) -> Result<FetchBlobResponse, Status> {
    let request = FetchBlobRequest {
        instance_name: instance.into(),
        uris: push(&["x"], Digest::EMPTY).uris,
        ..Default::default()
    };
    let mut client = FetchClient::new(server.channel.clone());
    Ok(client.fetch_blob(request).await?.into_inner())
}

#[tokio::test]
async fn an_index_takes_refs_whose_blobs_are_elsewhere() {
    let settings = Settings {
        index_only: vec!["index".into()],
        ..Settings::default()
    };
    let server = Server::with(ApiConfig::default(), settings).await;
    let elsewhere = Digest::of(b"elsewhere");
    for instance in ["index", "index/team"] {
        push_to(&server, instance, elsewhere).await.unwrap();
        let hit = fetch_from(&server, instance).await.unwrap();
        assert_eq!(hit.blob_digest, Some(wire(elsewhere)));
        assert_eq!(hit.expires_at, None, "nobody here knows");
    }
    assert_eq!(server.store.questions(), 0);
    for (instance, value) in [("", "'*'"), ("indexes", "indexes")] {
        let rejected = push_to(&server, instance, elsewhere).await.unwrap_err();
        assert_eq!(rejected.code(), Code::NotFound);
        let advice = format!("weir settings set refs.index_only+={value}");
        assert!(rejected.message().contains(&advice), "{rejected}");
        assert_eq!(code(fetch_from(&server, instance).await), Code::NotFound);
    }
}

/// A ref of an index has no manifest, so the presence of its target says nothing about its other
/// blobs.
#[tokio::test]
async fn refs_of_an_index_are_hidden_where_it_is_none_any_more() {
    let settings = Settings {
        index_only: vec!["*".into()],
        ..Settings::default()
    };
    let server = Server::with(ApiConfig::default(), settings).await;
    let digest = server.put(sample(1, 100)).await;
    push_to(&server, "", digest).await.unwrap();
    fetch_from(&server, "").await.unwrap();
    let settings = Settings::default();
    let settled = server
        .consensus
        .propose(Command::ChangeSettings {
            settings,
            replaces: None,
        })
        .await;
    settled.unwrap();
    assert_eq!(code(fetch_from(&server, "").await), Code::NotFound);
    push_to(&server, "", digest).await.unwrap();
    let hit = fetch_from(&server, "").await.unwrap();
    assert!(hit.expires_at.is_some());
}
