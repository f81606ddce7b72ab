//! Protects: neither failed builds nor weak keys are pinned by accident, even among refs that an
//! earlier release stored, and long lists of releases stay usable.

use weir_metadata::{RefFlags, RefValue, testing::commands::set_refs};
use weir_reapi::inspect::testing::artifact_message;

use super::*;

/// Creates a cluster with a successful and a failed artifact, both stored without flags.
async fn good_and_failed() -> Cluster {
    let cluster = Cluster::before_finalize(ClusterVersion(12)).await;
    for (element, succeeded) in [("good", true), ("broken", false)] {
        let names = ["strong", "weak"];
        let store = &cluster.stores[&NodeId(1)];
        let value = RefValue {
            digest: put_bytes(store, artifact_message(names, succeeded, ""))
                .await
                .unwrap(),
            manifest: None,
            index_only: false,
            expire_at: None,
            pushed_at: 1,
            pushed_by: String::new(),
        };
        let key = |name| {
            RefKey::new(
                RefKind::Blob,
                "",
                format!("{ARTIFACT}os/{element}/{name}"),
                vec![],
            )
        };
        cluster
            .consensus
            .propose(set_refs(names.map(key).into(), value))
            .await
            .unwrap();
    }
    cluster
}

#[tokio::test]
async fn failures_and_weak_keys_are_pinned_only_on_request_and_survive_the_upgrade() {
    let cluster = good_and_failed().await;
    let outcomes = cluster.pin(pin("*", "plain", 0)).await.unwrap();
    let rejected = Vec::from_iter(
        outcomes
            .iter()
            .map(|outcome| outcome.failure.contains("failed build")),
    );
    assert_eq!(rejected, [true, false]);
    cluster
        .pin(AddPinRequest {
            allow_failed: true,
            ..pin("*", "logs", 60)
        })
        .await
        .unwrap();
    cluster
        .pin(pin(&format!("{ARTIFACT}os/good/weak"), "named", 0))
        .await
        .unwrap();
    let expected = [
        "broken/strong logs/",
        "broken/weak",
        "good/strong logs/ plain/",
        "good/weak named/",
    ];
    assert_eq!(
        cluster.pins().await,
        expected.map(|expected| format!("{ARTIFACT}os/{expected}"))
    );
    let failed = RefFilter {
        failed: true,
        ..by_uri("")
    };
    let failed = cluster.rows(failed).await.unwrap();
    assert!(
        failed.len() == 2 && failed.iter().all(|row| row.uri.contains("/broken/")),
        "{failed:?}"
    );

    let before = cluster.list().await;
    let version = ClusterVersion::PREVIOUS;
    cluster
        .consensus
        .propose(Command::RaiseVersion { version })
        .await
        .unwrap();
    cluster.admin.refs.upgrade_all().await.unwrap();
    let after = cluster
        .list()
        .await
        .into_iter()
        .map(|row| RefRow { flags: 0, ..row });
    assert_eq!(Vec::from_iter(after), before);
    for (key, found) in cluster.consensus.applied_refs(None, 9).await.unwrap() {
        assert!(found.named_pins().next().is_none(), "{key:?}");
        assert_eq!(found.is_failure(), key.uri.contains("/broken/"));
        assert_eq!(
            found.flags.contains(RefFlags::WEAK),
            key.uri.ends_with("/weak")
        );
    }
}

#[tokio::test]
async fn more_releases_than_one_ref_could_hold_are_listed_and_removed() {
    let cluster = Cluster::of(1, 1, 1)
        .with_refs(&[("", "urn:a"), ("", "urn:b")])
        .await;
    let brief = RefFilter {
        brief: true,
        ..by_uri("*")
    };
    for night in 0..520 {
        let request = AddPinRequest {
            filter: Some(brief.clone()),
            ..pin("", &format!("{night:03}"), 0)
        };
        let outcome = cluster.pin(request).await.unwrap().remove(0);
        assert_eq!(
            (&*outcome.failure, outcome.row.unwrap().pins.len()),
            ("", 1)
        );
    }
    let summaries = cluster
        .admin
        .refs
        .list_pins(by_uri(""), Actor::Operator)
        .await
        .unwrap();
    let summaries: Vec<_> = summaries
        .map_ok(|summary| (summary.refs, summary.bytes))
        .try_collect()
        .await
        .unwrap();
    assert_eq!(summaries, [(2, 5); 520]);
    let oldest = RefFilter {
        pin: "000".into(),
        ..brief
    };
    let pins = cluster.rows(oldest).await.unwrap().remove(0).pins;
    assert!(pins[0].name == "000" && pins.len() < 20, "{pins:?}");
    assert_eq!(cluster.unpin(unpin("1*")).await[1].removed.len(), 100);
    assert_eq!(cluster.list().await[0].pins.len(), 420);
}
