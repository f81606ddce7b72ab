//! Protects: wrong results are found and removed permanently, and an operator learns why a client
//! misses a result.

use futures::TryStreamExt;
use prost::Message;
use weir_core::{BlobHash, Digest, DigestFunction, Keyspace, types::key::ActionKey};
use weir_metadata::action_records::ResultEvent;
use weir_proto::{
    cluster::{ActionRecord, ExplainResultRequest, ResultFilter, Value},
    reapi::{self, ActionResult, OutputFile},
};

use super::Cluster;

fn action(name: &str) -> BlobHash {
    Digest::of(name.as_bytes()).into()
}

async fn write(cluster: &Cluster, name: &str, instance: &str, by: &str, at: u64, output: Digest) {
    write_of(cluster, action(name), instance, by, at, output).await;
}

async fn write_of(
    cluster: &Cluster,
    action: BlobHash,
    instance: &str,
    by: &str,
    at: u64,
    output: Digest,
) {
    let results = &cluster.admin.results.finder;
    let file = OutputFile {
        path: "out".into(),
        digest: Some(reapi::Digest {
            hash: output.hash_hex(),
            size_bytes: output.size as i64,
        }),
        ..OutputFile::default()
    };
    let result = ActionResult {
        output_files: vec![file],
        ..ActionResult::default()
    };
    let record = ActionRecord {
        action: action.pack().to_vec().into(),
        instance: instance.into(),
        written_at: at,
        written_by: by.into(),
        result: result.encode_to_vec().into(),
        known_purge: cluster.state().purges.newest(),
        ..ActionRecord::default()
    };
    let key = ActionKey::of(instance, action);
    let record = record.encode_to_vec();
    let written = results.cache.put(action.space, key, record.into()).await;
    written.unwrap();
}

async fn found(cluster: &Cluster, filter: ResultFilter) -> Vec<String> {
    let rows = cluster.admin.results.results(filter).await.unwrap();
    let mut found: Vec<_> = rows
        .map_ok(|row| row.written_by + &row.silent)
        .try_collect()
        .await
        .unwrap();
    found.sort();
    found
}

async fn explained(cluster: &Cluster, name: &str, instance: &str) -> (bool, String) {
    let request = ExplainResultRequest {
        instance: instance.into(),
        action: action(name).to_string(),
    };
    let explained = cluster
        .admin
        .results
        .explain_result(request, None)
        .await
        .unwrap();
    (explained.found, explained.why)
}

#[tokio::test]
async fn removed_results_stay_away_though_a_node_still_has_them() {
    let cluster = Cluster::of(3, 3, 2);
    let whole = Digest::EMPTY;
    write(&cluster, "a", "team/a", "token:ci", 100, whole).await;
    write(&cluster, "b", "team/a", "token:ci", 200, whole).await;
    write(&cluster, "b", "teams", "token:me", 300, whole).await;
    let all = ResultFilter::default;
    assert_eq!(
        found(&cluster, all()).await,
        ["token:ci", "token:ci", "token:me"]
    );
    let cases = [
        (
            ResultFilter {
                written_by: "*:me".into(),
                ..all()
            },
            1,
        ),
        (
            ResultFilter {
                instance: Some("team".into()),
                ..all()
            },
            2,
        ),
        (
            ResultFilter {
                since: Some(200),
                ..all()
            },
            2,
        ),
        (
            ResultFilter {
                until: Some(199),
                ..all()
            },
            1,
        ),
        (
            ResultFilter {
                actions: vec![action("b").hash.to_vec().into()],
                ..all()
            },
            2,
        ),
    ];
    for (filter, count) in cases {
        assert_eq!(
            found(&cluster, filter.clone()).await.len(),
            count,
            "{filter:?}"
        );
    }

    cluster.down(3);
    assert_eq!(found(&cluster, all()).await[0], "n3");
    let wrong = ResultFilter {
        written_by: "token:ci".into(),
        since: Some(150),
        ..all()
    };
    cluster
        .admin
        .results
        .purge_results(wrong.clone())
        .await
        .unwrap();
    cluster.peers.heal();
    assert_eq!(found(&cluster, all()).await, ["token:ci", "token:me"]);
    assert!(explained(&cluster, "a", "team/a").await.0);
    assert!(explained(&cluster, "b", "teams").await.0);
    let (is_found, why) = explained(&cluster, "b", "team/a").await;
    assert!(
        !is_found && why.contains("an operator has removed it"),
        "{why}"
    );

    // The same client writes again, with a clock that is behind.
    write(&cluster, "b", "team/a", "token:ci", 150, whole).await;
    assert!(explained(&cluster, "b", "team/a").await.0);
    assert_eq!(found(&cluster, wrong).await.len(), 1);
}

/// Values that clients have removed are not listed.
#[tokio::test]
async fn values_of_keys_are_listed_with_their_size() {
    let cluster = Cluster::of(3, 3, 2);
    let results = &cluster.admin.results.finder;
    for (name, removed) in [("a", false), ("b", true)] {
        let action = action(name);
        let record = ActionRecord {
            action: action.pack().to_vec().into(),
            instance: "kv/ccache".into(),
            value: Some(Value {
                size: 70,
                removed,
                ..Value::default()
            }),
            ..ActionRecord::default()
        };
        let key = ActionKey::of("kv/ccache", action);
        let written = results
            .cache
            .put(action.space, key, record.encode_to_vec().into());
        written.await.unwrap();
    }
    let rows = cluster.admin.results.results(ResultFilter::default()).await;
    let rows: Vec<_> = rows.unwrap().try_collect().await.unwrap();
    let sizes: Vec<_> = rows.iter().map(|row| row.value_bytes).collect();
    assert_eq!(sizes, [Some(70)]);
    assert!(!explained(&cluster, "a", "kv/ccache").await.0);
}

#[tokio::test]
async fn a_miss_has_a_reason() {
    let cluster = Cluster::of(3, 3, 2);
    let why = async |name| {
        let (is_found, why) = explained(&cluster, name, "").await;
        assert!(!is_found);
        why
    };
    assert!(
        why("a")
            .await
            .contains("no node has a result of this action")
    );
    let cache = &cluster.admin.results.finder.cache;
    let event = |refused: Option<&str>| ResultEvent {
        at: 1,
        refused: refused.map(str::to_owned),
    };
    cache.note(ActionKey::of("", action("a")), event(None));
    assert!(why("a").await.contains("it was evicted"));
    cache.note(ActionKey::of("", action("a")), event(Some("anonymous")));
    assert!(why("a").await.contains("no permission to store"));
    let gone = Digest::of(b"gone");
    write(&cluster, "a", "", "token:ci", 1, gone).await;
    assert!(why("a").await.contains(&gone.hash_hex()));
    cluster.down(2);
    cluster.down(3);
    assert!(why("a").await.contains("too few nodes respond"));
}

#[tokio::test]
async fn results_are_explained_whatever_function_the_client_hashes_by() {
    let cluster = Cluster::of(3, 3, 2);
    let blake3 = Keyspace::SHARED.hashed_by(DigestFunction::Blake3);
    let action = action("a").within(blake3);
    write_of(&cluster, action, "", "token:ci", 100, Digest::EMPTY).await;
    assert!(explained(&cluster, "a", "").await.0);
    assert!(!explained(&cluster, "b", "").await.0);
}
