//! Protects: only valid upstreams reach the agreed state, and none is replaced by accident.

use tonic::{Code, Status};
use weir_metadata::upstreams::Upstream;
use weir_proto::cluster::AddUpstreamRequest;

use super::{Cluster, assert_rejected};
use crate::{sources::upstreams::to_message, tests::confirmed};

type Edit = fn(&mut Upstream);

/// Adds an upstream without contacting it.
async fn add(cluster: &Cluster, edit: Edit, replace: bool) -> Result<String, Status> {
    let mut upstream = Upstream::new("http://a.invalid");
    edit(&mut upstream);
    let request = AddUpstreamRequest {
        upstream: Some(to_message("a".into(), upstream)),
        replace,
        skip_check: true,
    };
    cluster
        .admin
        .sources
        .add_upstream(request, &confirmed())
        .await
}

#[tokio::test]
async fn invalid_options_are_rejected_by_their_flag() {
    let cluster = Cluster::of(1, 1, 1);
    let cases: [(Edit, &str); 9] = [
        (
            |upstream| upstream.url = "https://a:b@c".into(),
            "credentials",
        ),
        (
            |upstream| upstream.storage_url = Some("c".into()),
            "--storage-url",
        ),
        (|upstream| upstream.instance = "a//b".into(), "--instance"),
        (
            |upstream| upstream.ca = Some("text".into()),
            "--upstream-ca",
        ),
        (
            |upstream| upstream.token_file = Some("token".into()),
            "absolute",
        ),
        (
            |upstream| upstream.cert_file = Some("/a.pem".into()),
            "https://",
        ),
        (|upstream| upstream.refresh_seconds = 0, "--refresh"),
        (|upstream| upstream.timeout_ms = 0, "--lookup-timeout"),
        (|upstream| upstream.bytes_per_second = 100, "--rate"),
    ];
    for (edit, advice) in cases {
        assert_rejected(
            add(&cluster, edit, false).await,
            Code::InvalidArgument,
            advice,
        );
    }
    assert!(cluster.state().upstreams.is_empty());
}

#[tokio::test]
async fn the_option_for_named_instances_is_suggested_until_it_is_used() {
    let cluster = Cluster::of(1, 1, 1);
    let cases: [(Edit, &str); 3] = [
        (|_| {}, "`--instance NAME --upstream-instance ''`"),
        (
            |upstream| upstream.instance = "os".into(),
            "`--instance os --upstream-instance ''`",
        ),
        (
            |upstream| upstream.upstream_instance = Some("sdk".into()),
            "`--instance NAME --upstream-instance 'sdk'`",
        ),
    ];
    for (edit, option) in cases {
        let message = add(&cluster, edit, true).await.unwrap();
        assert!(message.contains(option), "{message}");
    }
    let paired: Edit = |upstream| {
        (upstream.instance, upstream.upstream_instance) = ("os".into(), Some(String::new()))
    };
    let message = add(&cluster, paired, true).await.unwrap();
    assert!(!message.contains("--instance"), "{message}");
}

#[tokio::test]
async fn an_upstream_is_replaced_only_on_request() {
    let cluster = Cluster::of(1, 1, 1);
    add(&cluster, |_| {}, false).await.unwrap();
    let with_token: Edit = |upstream| upstream.token_file = Some("/token".into());
    assert_rejected(
        add(&cluster, with_token, false).await,
        Code::AlreadyExists,
        "--replace",
    );
    let message = add(&cluster, with_token, true).await.unwrap();
    assert!(message.contains("without encryption"), "{message}");
    assert_eq!(
        cluster.admin.sources.list_upstreams(false).await.rows.len(),
        1
    );
    let remove = || cluster.admin.sources.remove_upstream("a".into());
    remove().await.unwrap();
    assert_rejected(remove().await, Code::NotFound, "no upstream named a");
}
