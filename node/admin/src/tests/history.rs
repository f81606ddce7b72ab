//! Protects: the history shows a caller only what it may see, and says from when it is complete;
//! only administrators revert; a revert during an outage is finished by repeating it.

use std::convert::Infallible;

use futures::TryStreamExt;
use http::{Request, Response};
use tonic::body::Body;
use tower::{ServiceExt, util::BoxCloneService};
use weir_auth::{
    access::{Access, AccessSource, Identity},
    tls::CertificateNames,
};
use weir_core::{Digest, blob::put_bytes};
use weir_listener::listen::{Port, caller::Connection};
use weir_metadata::{
    RefFlags, RefKey, RefKind, RefValue,
    push::{Push, PushedName},
    testing::commands::set_refs,
};
use weir_proto::cluster::{
    BlocksRequest, HistoryEntry, ListHistoryRequest, RemovePinsRequest, RevertRequest,
    RevertSummary, history_client::HistoryClient, pins_client::PinsClient, revert_response::Event,
};

use super::{
    pins::{pin, unpin},
    *,
};

const RULES: &str = "rule = [
    { who = 'certificate:admin', may = 'admin' },
    { who = 'anyone', instance = 'team', may = 'nothing' },
    { who = 'anyone', may = 'push' },
]";

/// Returns the admin port as seen by a caller with a certificate of this name.
fn port(
    cluster: &Cluster,
    name: &str,
) -> BoxCloneService<Request<Body>, Response<Body>, Infallible> {
    let connection = Connection {
        port: Port::Admin,
        local_port: 8982,
        address: Some("192.0.2.7:7".parse().unwrap()),
        identity: Identity::Certificate(Arc::new(CertificateNames {
            alternative: vec![format!("{name}.example")],
            common: Some(name.into()),
            issuer: Some("Example CA".into()),
        })),
        is_secure: true,
        is_tls: true,
        route: Default::default(),
        access: AccessSource::fixed(Access::parse(RULES).unwrap()).now(),
        notes: None,
        call: None,
        via: Default::default(),
    };
    let routes = cluster.admin.routes().prepare();
    BoxCloneService::new(routes.map_request(move |mut request: Request<Body>| {
        request.extensions_mut().insert(connection.clone());
        request
    }))
}

async fn entries(cluster: &Cluster, name: &str) -> Vec<HistoryEntry> {
    let mut client = HistoryClient::new(port(cluster, name));
    let page = client.list_history(ListHistoryRequest::default()).await;
    page.unwrap().into_inner().entries
}

async fn revert(cluster: &Cluster, name: &str) -> Result<RevertSummary, Status> {
    let request = RevertRequest {
        by: "token:bad".into(),
        since: 0,
        confirmed: true,
    };
    let events = HistoryClient::new(port(cluster, name))
        .revert(request)
        .await?;
    let mut events: Vec<_> = events.into_inner().try_collect().await?;
    match events.pop().and_then(|response| response.event) {
        Some(Event::Summary(summary)) => Ok(summary),
        other => panic!("the last message is {other:?}"),
    }
}

#[tokio::test]
async fn only_administrators_see_everything_and_revert() {
    let refs = [("", "urn:open"), ("team", "urn:team")];
    let cluster = Cluster::of(1, 1, 1).with_refs(&refs).await;
    let pinned = PinsClient::new(port(&cluster, "admin"))
        .add_pin(pin("", "1.0", 0))
        .await;
    let _: Vec<_> = pinned.unwrap().into_inner().try_collect().await.unwrap();
    revert(&cluster, "admin").await.unwrap();

    let all = entries(&cluster, "admin").await;
    assert_eq!((all.len(), all[0].refs.len()), (2, 2));
    assert!(
        all.iter()
            .all(|entry| entry.by == "certificate:admin.example" && entry.address == "192.0.2.7")
    );
    let visible = HistoryEntry {
        address: String::new(),
        refs: all[0].refs[..1].into(),
        ..all[0].clone()
    };
    assert_eq!(entries(&cluster, "ci").await, [visible]);

    assert_rejected(
        revert(&cluster, "ci").await,
        Code::PermissionDenied,
        "admin",
    );
    let blocks = HistoryClient::new(port(&cluster, "ci"))
        .blocks(BlocksRequest::default())
        .await;
    assert_rejected(blocks, Code::PermissionDenied, "admin");
}

#[tokio::test]
async fn an_owner_is_selected_by_any_name_of_its_certificate() {
    let cluster = Cluster::of(1, 1, 1).with_refs(&[("", "urn:a")]).await;
    for (owner, left) in [("certificate:ci", 0), ("ca:Example CA", 0), ("ca:ci", 1)] {
        let pinned = PinsClient::new(port(&cluster, "ci"))
            .add_pin(pin("", "1.0", 0))
            .await;
        let _: Vec<_> = pinned.unwrap().into_inner().try_collect().await.unwrap();
        let outcomes = cluster
            .unpin(RemovePinsRequest {
                owner: owner.into(),
                ..unpin("1.0")
            })
            .await;
        assert_eq!(
            outcomes.iter().flat_map(|outcome| &outcome.removed).count(),
            1 - left,
            "{owner}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_value_that_an_outage_hides_is_restored_by_the_next_revert() {
    const REFS: u64 = 20;
    let cluster = Cluster::of(2, 1, 1);
    for (number, by) in (0..REFS).flat_map(|number| [(number, "token:good"), (number, "token:bad")])
    {
        let value = RefValue {
            digest: put_bytes(&*cluster.blobs, format!("{number} {by}").into())
                .await
                .unwrap(),
            manifest: None,
            index_only: false,
            expire_at: None,
            pushed_at: unix_now(),
            pushed_by: by.into(),
        };
        let key = RefKey::new(RefKind::Blob, "", format!("urn:{number}"), Vec::new());
        cluster
            .consensus
            .propose(set_refs(vec![key], value))
            .await
            .unwrap();
    }
    cluster.down(2);
    let first = revert(&cluster, "admin").await.unwrap();
    assert!(
        first.unchecked_refs > 0 && first.removed_refs == first.unchecked_refs,
        "{first:?}"
    );
    cluster.peers.set(NodeId(2), Faults::default());
    tokio::time::sleep(Duration::from_secs(60)).await;
    let second = revert(&cluster, "admin").await.unwrap();
    assert_eq!(first.restored_refs + second.restored_refs, REFS);
}

/// Pushes `content` as the writer `by`, and returns the digest that the ref has afterwards.
async fn publish(cluster: &Cluster, content: &'static str, by: &str) -> Digest {
    let key = RefKey::new(RefKind::Blob, "", "urn:a", Vec::new());
    let now = unix_now();
    let push = Push {
        names: vec![PushedName {
            key: key.clone(),
            flags: RefFlags::empty(),
            protection: None,
            lost: None,
        }],
        value: RefValue {
            digest: put_bytes(&*cluster.blobs, content.into()).await.unwrap(),
            manifest: None,
            index_only: false,
            expire_at: None,
            pushed_at: now,
            pushed_by: by.into(),
        },
        now,
        address: String::new(),
    };
    cluster
        .consensus
        .propose(Command::Publish(push))
        .await
        .unwrap();
    let found = cluster.consensus.applied_ref(&key).unwrap();
    found.unwrap().value.digest
}

#[tokio::test]
async fn a_reverted_value_cannot_be_pushed_back_by_another_writer() {
    let cluster = Cluster::of(1, 1, 1);
    let good = publish(&cluster, "good", "token:good").await;
    let bad = publish(&cluster, "bad", "token:bad").await;
    assert_ne!(good, bad);
    assert_eq!(revert(&cluster, "admin").await.unwrap().restored_refs, 1);

    assert_eq!(publish(&cluster, "bad", "token:good").await, good);
    let rebuilt = publish(&cluster, "rebuilt", "token:good").await;
    assert_eq!(rebuilt, Digest::of(b"rebuilt"));
}
