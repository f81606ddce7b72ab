//! Protects: after a leaked key its refs are found and removed, and no others.

use futures::{StreamExt, TryStreamExt, stream};
use weir_cluster::{
    Digest,
    blob::put_bytes,
    raft::Consensus,
    state::{Command, Pin, RefKey, RefKind, RefValue, refs::manifest::ArtifactParts},
};
use weir_proto::cluster::RefFilter;

use super::Cluster;
use crate::admin::refs::Action;

pub(super) async fn push(cluster: &Cluster, by: &str, at: u64, instance: &str, uri: &str) {
    let key = RefKey {
        kind: RefKind::Blob,
        instance: instance.into(),
        uri: uri.into(),
        qualifiers: Vec::new(),
    };
    let value = RefValue {
        digest: Digest::of(b"built"),
        manifest: None,
        index_only: false,
        expire_at: None,
        pushed_at: at,
        pushed_by: by.into(),
    };
    let keys = vec![key];
    let pushed = cluster.consensus.propose(Command::SetRefs { keys, value });
    pushed.await.unwrap();
}

async fn uris(cluster: &Cluster, filter: RefFilter, remove: bool) -> Vec<String> {
    let why = "a test".into();
    let action = if remove {
        Action::Remove { why }
    } else {
        Action::List
    };
    let rows = cluster.admin.refs(filter, action).await.unwrap();
    rows.map_ok(|row| row.uri).try_collect().await.unwrap()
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

/// Protects: a pin holds what it says or tells at once that it cannot.
#[tokio::test]
async fn only_whole_refs_are_pinned_and_pinned_ones_stay() {
    let cluster = Cluster::of(3, 3, 2);
    push(&cluster, "token:ci", 100, "", "urn:whole").await;
    for store in cluster.stores.values() {
        put_bytes(store, "built".into()).await.unwrap();
    }
    let pin = Pin {
        until: None,
        note: "release".into(),
    };
    let pinned = async || {
        let filter = RefFilter::default();
        let rows = cluster.admin.refs(filter, Action::Pin(pin.clone())).await;
        let rows: Vec<_> = rows.unwrap().try_collect().await.unwrap();
        let rows = rows.into_iter();
        rows.map(|row| (row.uri, row.lacks.is_empty(), row.pin.is_some()))
            .collect::<Vec<_>>()
    };
    assert_eq!(pinned().await, [("urn:whole".into(), true, true)]);
    for store in cluster.stores.values() {
        assert_eq!(store.pass_of(Digest::of(b"built")), 1);
        store.clear();
    }
    push(&cluster, "token:ci", 100, "", "urn:hole").await;
    assert_eq!(pinned().await[0], ("urn:hole".into(), false, false));

    // A push over it changes nothing, and neither does a removal.
    let key = RefKey::new(RefKind::Blob, "", "urn:whole", vec![]);
    let before = cluster.consensus.applied_ref(&key).unwrap();
    push(&cluster, "token:other", 200, "", "urn:whole").await;
    assert_eq!(cluster.consensus.applied_ref(&key).unwrap(), before);
    uris(&cluster, RefFilter::default(), true).await;
    let left = uris(&cluster, RefFilter::default(), false).await;
    assert_eq!(left, ["urn:whole"]);
    let unpinned = cluster
        .admin
        .refs(RefFilter::default(), Action::Unpin)
        .await;
    let unpinned: Vec<_> = unpinned.unwrap().try_collect().await.unwrap();
    assert_eq!(unpinned.len(), 1);
    let retention = &cluster.state().retention;
    assert_ne!(retention.changed, retention.covered, "a pass is due");
    assert_eq!(uris(&cluster, RefFilter::default(), true).await.len(), 1);
}

#[tokio::test]
async fn a_pin_that_comes_too_late_is_not_answered_as_done() {
    let cluster = Cluster::of(3, 3, 2);
    for store in cluster.stores.values() {
        put_bytes(store, "built".into()).await.unwrap();
    }
    push(&cluster, "token:ci", 100, "", "urn:a").await;
    let listed = cluster.consensus.applied_refs(None, 9).await.unwrap();
    push(&cluster, "token:ci", 200, "", "urn:a").await;
    let (until, note) = (None, String::new());
    let pin = Action::Pin(Pin { until, note });
    let refused = cluster.admin.act(&pin, listed).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Aborted);
}

#[tokio::test]
async fn a_pin_that_has_ended_protects_nothing() {
    let cluster = Cluster::of(3, 3, 2);
    push(&cluster, "token:ci", 100, "", "urn:old").await;
    for store in cluster.stores.values() {
        put_bytes(store, "built".into()).await.unwrap();
    }
    let pins_after = async |action: Action| -> Vec<bool> {
        let rows = cluster.admin.refs(RefFilter::default(), action).await;
        let pins = rows.unwrap().map_ok(|row| row.pin.is_some());
        pins.try_collect().await.unwrap()
    };
    let ended = Pin {
        until: Some(1),
        note: "release".into(),
    };
    assert_eq!(pins_after(Action::Pin(ended)).await, [true]);
    let pinned = RefFilter {
        pinned: Some(true),
        ..RefFilter::default()
    };
    assert!(uris(&cluster, pinned, false).await.is_empty());

    // With a pin in the answer, `weir ref rm` would say that the ref stays.
    let why = "a test".into();
    assert_eq!(pins_after(Action::Remove { why }).await, [false]);
    assert!(pins_after(Action::List).await.is_empty());
}

#[tokio::test]
async fn a_restore_that_was_cut_off_is_finished_by_the_next() {
    let cluster = Cluster::of(1, 1, 1);
    let list = async || -> Vec<_> {
        let rows = cluster.admin.refs(RefFilter::default(), Action::List).await;
        rows.unwrap().try_collect().await.unwrap()
    };
    // The first one has set these, and neither trimmed nor pinned them.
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
    cluster.admin.restore_refs(rows).await.unwrap();
    assert_eq!(list().await, expected);
}

#[tokio::test]
async fn a_retention_pass_is_due_when_pins_are_restored() {
    let cluster = Cluster::of(1, 1, 1);
    push(&cluster, "token:ci", 100, "", "urn:a").await;
    let rows = cluster.admin.refs(RefFilter::default(), Action::List).await;
    let mut backup: Vec<_> = rows.unwrap().try_collect().await.unwrap();
    for is_pinned in [false, true] {
        backup[0].pin = is_pinned.then(Default::default);
        let rows = stream::iter(backup.clone()).map(Ok);
        cluster.admin.restore_refs(rows).await.unwrap();
        let retention = &cluster.state().retention;
        assert_eq!(retention.changed != retention.covered, is_pinned);
    }
}
