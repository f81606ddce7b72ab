//! Protects: after a key has leaked, exactly the refs that were pushed with it are found and
//! removed.

use futures::{StreamExt, stream};
use weir_core::Digest;
use weir_metadata::{
    Command, RefKey, RefKind, RefValue,
    consensus::Consensus,
    refs::{artifact_name::FORMATS, manifest::ArtifactParts},
    testing::commands::set_refs,
};
use weir_proto::cluster::RefFilter;

use super::Cluster;

pub(super) async fn push(cluster: &Cluster, by: &str, at: u64, instance: &str, uri: &str) {
    let key = RefKey {
        kind: RefKind::Blob,
        instance: instance.into(),
        uri: uri.into(),
        qualifiers: Vec::new(),
    };
    set(cluster, key, by, at).await;
}

async fn set(cluster: &Cluster, key: RefKey, by: &str, at: u64) {
    let value = RefValue {
        digest: Digest::of(b"built"),
        manifest: None,
        index_only: false,
        expire_at: None,
        pushed_at: at,
        pushed_by: by.into(),
    };
    let keys = vec![key];
    let pushed = cluster.consensus.propose(set_refs(keys, value));
    pushed.await.unwrap();
}

async fn uris(cluster: &Cluster, filter: RefFilter, remove: bool) -> Vec<String> {
    let rows = if remove {
        cluster.remove_refs(filter).await
    } else {
        cluster.rows(filter).await
    };
    rows.unwrap().into_iter().map(|row| row.uri).collect()
}

#[tokio::test]
async fn refs_are_selected_by_who_pushed_them_where_and_when() {
    let cluster = Cluster::of(1, 1, 1);
    push(&cluster, "token:ci", 100, "", "urn:old").await;
    push(&cluster, "token:ci", 200, "", "urn:new").await;
    push(&cluster, "token:ci", 200, "team/a", "urn:team").await;
    push(&cluster, "certificate:me", 300, "teams", "urn:mine").await;

    let all = RefFilter::default;
    let instance = Some("team".to_owned());
    let cases = [
        (all(), &["urn:new", "urn:old", "urn:team", "urn:mine"][..]),
        (RefFilter { instance, ..all() }, &["urn:team"]),
        (
            RefFilter {
                pushed_by: "certificate:*".into(),
                ..all()
            },
            &["urn:mine"],
        ),
        (
            RefFilter {
                uri: "urn:*e*w".into(),
                ..all()
            },
            &[],
        ),
        (
            RefFilter {
                uri: "urn:n*".into(),
                ..all()
            },
            &["urn:new"],
        ),
    ];
    for (filter, expected) in cases {
        let found = uris(&cluster, filter.clone(), false).await;
        assert_eq!(found, expected, "{filter:?}");
    }

    let leaked = RefFilter {
        pushed_by: "token:ci".into(),
        pushed_since: 200,
        ..all()
    };
    let removed = uris(&cluster, leaked.clone(), true).await;
    assert_eq!(removed, ["urn:new", "urn:team"]);
    assert!(uris(&cluster, leaked, false).await.is_empty());
    assert_eq!(uris(&cluster, all(), false).await, ["urn:old", "urn:mine"]);
}

#[tokio::test]
async fn a_restore_that_was_cut_off_is_finished_by_the_next() {
    let cluster = Cluster::of(1, 1, 1);
    let list = async || cluster.rows(RefFilter::default()).await.unwrap();
    // An interrupted first restore has set these refs, but neither trimmed nor pinned them.
    push(&cluster, "token:ci", 100, "", "urn:a").await;
    push(&cluster, "token:ci", 100, "", "urn:b").await;
    let mut backup = list().await;
    for row in &mut backup {
        row.pin = Some(Default::default());
        row.without = ArtifactParts::BUILD_TREE.names().collect();
    }
    push(&cluster, "token:ci", 200, "", "urn:b").await;
    // The later push has the same content, and gets the pin.
    let mut expected = [backup[0].clone(), list().await.remove(1)];
    expected[1].pin.clone_from(&backup[1].pin);

    let rows = stream::iter(backup.into_iter().map(Ok));
    cluster.admin.refs.restore_refs(rows).await.unwrap();
    assert_eq!(list().await, expected);
}

#[tokio::test]
async fn a_retention_pass_is_due_when_pins_are_restored() {
    let cluster = Cluster::of(1, 1, 1);
    push(&cluster, "token:ci", 100, "", "urn:a").await;
    let mut backup = cluster.rows(RefFilter::default()).await.unwrap();
    for is_pinned in [false, true] {
        backup[0].pin = is_pinned.then(Default::default);
        let rows = stream::iter(backup.clone()).map(Ok);
        cluster.admin.refs.restore_refs(rows).await.unwrap();
        let retention = &cluster.state().retention;
        assert_eq!(retention.changed != retention.covered, is_pinned);
    }
}

/// Stores an artifact of BuildStream 1 under the name that one of its [`FORMATS`] gives it.
async fn push_buildstream1(cluster: &Cluster, format: usize, name: &str, at: u64) -> String {
    let (kind, prefix) = FORMATS[format];
    let key = RefKey::new(kind, "", [prefix, name].concat(), Vec::new());
    let uri = key.uri.clone();
    set(cluster, key, "token:ci", at).await;
    uri
}

#[tokio::test]
async fn either_name_removes_an_artifact_of_buildstream_1_under_both() {
    let cluster = Cluster::of(1, 1, 1);
    for named in 0..2 {
        let names = [
            push_buildstream1(&cluster, 1, "p/app/1", 100).await,
            push_buildstream1(&cluster, 2, "p/app/1", 100).await,
        ];
        let other = push_buildstream1(&cluster, 2, "p/app/2", 100).await;
        let filter = RefFilter {
            uri: names[named].clone(),
            ..RefFilter::default()
        };
        assert_eq!(uris(&cluster, filter, true).await, names);
        assert_eq!(uris(&cluster, RefFilter::default(), false).await, [other]);
    }
}

#[tokio::test]
async fn keep_last_counts_the_artifacts_of_buildstream_1_under_both_names() {
    let cluster = Cluster::of(1, 1, 1);
    let text = "[[rule]]\nname = 'last'\nkeep_last = 2".into();
    let rules = Command::SetRetention { text, replaces: 0 };
    cluster.consensus.propose(rules).await.unwrap();
    let mut names = Vec::new();
    for (at, format) in (100..).zip([2, 1, 1, 2]) {
        names.push(push_buildstream1(&cluster, format, &format!("p/app/{at}"), at).await);
    }
    push_buildstream1(&cluster, 2, "p/base/1", 200).await;
    let filter = RefFilter {
        judged: true,
        element: "app".into(),
        ..RefFilter::default()
    };
    let mut rows = cluster.rows(filter).await.unwrap();
    rows.retain(|row| !row.kept_by.is_empty());
    assert_eq!(
        Vec::from_iter(rows.into_iter().map(|row| row.uri)),
        names[2..]
    );
}
