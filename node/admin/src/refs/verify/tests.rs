//! Protects: whatever makes a pinned ref a miss is reported by verification, by pinning and in the
//! status, and a pin also retains the blobs that the push did not list.

use std::time::Duration;

use futures::TryStreamExt;
use prost::Message;
use weir_core::{Digest, NodeId, blob::put_bytes};
use weir_metadata::{
    Command, RefKey, RefKind, RefValue, refs::artifact_name::PREFIX, testing::commands::set_refs,
};
use weir_proto::{
    buildstream::v2::Artifact,
    cluster::{AddPinRequest, VerifiedRef, VerifyRefsRequest},
};
use weir_reapi::digest::to_wire;

use crate::{refs::pins::Actor, tests::Cluster};

async fn store(cluster: &Cluster, bytes: &[u8]) -> Digest {
    for store in cluster.stores.values() {
        put_bytes(store, bytes.to_vec().into()).await.unwrap();
    }
    Digest::of(bytes)
}

async fn propose(cluster: &Cluster, command: Command) {
    cluster.admin.cluster.propose(command).await.unwrap();
}

/// Creates a cluster with one ref in the instance `team`, whose push referenced only its target.
async fn with_ref(target: &[u8], edit: impl FnOnce(&mut RefKey, &mut RefValue)) -> Cluster {
    let cluster = Cluster::of(3, 3, 2);
    let mut key = RefKey::new(RefKind::Blob, "team", "urn:release", Vec::new());
    let mut value = RefValue {
        digest: store(&cluster, target).await,
        manifest: None,
        index_only: false,
        expire_at: None,
        pushed_at: 1,
        pushed_by: "token:ci".into(),
    };
    edit(&mut key, &mut value);
    let keys = vec![key];
    propose(&cluster, set_refs(keys, value)).await;
    cluster
}

/// Pins the ref, and returns the reason if that fails.
async fn pin(cluster: &Cluster) -> String {
    let outcomes = cluster.admin.refs.add_pin(
        AddPinRequest {
            allow_failed: true,
            ..Default::default()
        },
        Actor::Operator,
    );
    outcomes
        .await
        .unwrap()
        .try_next()
        .await
        .unwrap()
        .unwrap()
        .failure
}

async fn verify(cluster: &Cluster) -> VerifiedRef {
    let request = VerifyRefsRequest {
        filter: None,
        read: true,
    };
    let updates = cluster.admin.refs.verify_refs(request, |_| true).await;
    let updates: Vec<_> = updates.unwrap().try_collect().await.unwrap();
    updates
        .into_iter()
        .find_map(|response| response.verified)
        .unwrap()
}

async fn until(is_met: impl AsyncFn() -> bool) {
    let wait = async {
        while !is_met().await {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(600), wait)
        .await
        .unwrap();
}

async fn until_reported(cluster: &Cluster, count: usize) {
    until(async || cluster.admin.status().await.damaged_refs.len() == count).await;
}

async fn assert_miss(cluster: &Cluster, reason: &str) {
    until_reported(cluster, 1).await;
    let status = cluster.admin.status().await.weaker.concat();
    for report in [status, verify(cluster).await.miss, pin(cluster).await] {
        assert!(report.contains(reason), "{report:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_changed_keyspace_is_reported_until_it_is_changed_back() {
    let cluster = with_ref(b"built", |_, _| {}).await;
    assert_eq!(pin(&cluster).await, "");
    let set_access = async |line: &str| {
        let text = format!("[[instance]]\nname = 'team'\n{line}");
        let replaces = cluster.state().access.revision;
        propose(&cluster, Command::SetAccess { text, replaces }).await;
    };
    for (line, reason) in [
        ("cas = 'isolated'", "isolation"),
        ("digest_function = 'blake3'", "digest_function"),
    ] {
        set_access(line).await;
        assert_miss(&cluster, reason).await;
        set_access("").await;
        until_reported(&cluster, 0).await;
        assert_eq!(verify(&cluster).await.miss, "");
    }
}

#[tokio::test(start_paused = true)]
async fn a_ref_without_blobs_is_reported_once_its_instance_is_no_index() {
    let cluster = with_ref(b"built", |_, value| value.index_only = true).await;
    let set_index = async |value| {
        let mut settings = cluster.state().settings.clone();
        settings.set("refs.index_only", value).unwrap();
        propose(
            &cluster,
            Command::ChangeSettings {
                settings,
                replaces: None,
            },
        )
        .await;
    };
    set_index("team").await;
    assert_eq!(pin(&cluster).await, "");
    set_index("off").await;
    assert_miss(&cluster, "refs.index_only").await;
}

#[tokio::test]
async fn a_pin_overrides_the_expiry_that_the_pusher_set() {
    let cluster = with_ref(b"built", |_, value| value.expire_at = Some(2)).await;
    assert!(verify(&cluster).await.miss.contains("expiry"));
    assert_eq!(pin(&cluster).await, "");
    assert_eq!(verify(&cluster).await.miss, "");
}

#[tokio::test]
async fn a_file_that_contradicts_its_checksum_is_neither_intact_nor_pinned() {
    // The first checksum can be checked against the digest, and the second only against the bytes.
    for checksum in [
        format!("sha256-{}=", "A".repeat(43)),
        format!("sha384-{}", "A".repeat(64)),
    ] {
        let qualifiers = vec![("checksum.sri".into(), checksum)];
        let cluster = with_ref(b"built", |key, _| key.qualifiers = qualifiers).await;
        assert!(verify(&cluster).await.miss.contains("checksum.sri"));
        assert!(pin(&cluster).await.contains("checksum.sri"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_blob_that_the_push_omitted_is_kept_through_passes_and_its_loss_is_reported() {
    let omitted = Digest::of(b"public data");
    let artifact = Artifact {
        public_data: Some(to_wire(omitted)),
        ..Artifact::default()
    };
    let uri = format!("{PREFIX}project/app/0a1b");
    let cluster = with_ref(&artifact.encode_to_vec(), |key, _| key.uri = uri).await;
    store(&cluster, b"public data").await;
    assert_eq!(pin(&cluster).await, "");
    let next_pass = || cluster.state().retention.next_pass();
    let is_marked = async || cluster.stores[&NodeId(2)].pass_of(omitted) == next_pass();
    let end_pass = || Command::EndPass {
        pass: next_pass(),
        changed: cluster.state().retention.changed,
        nodes: cluster.stores.keys().copied().collect(),
        usage: Default::default(),
    };
    assert!(is_marked().await);
    propose(&cluster, end_pass()).await;
    until(is_marked).await;

    cluster
        .stores
        .values()
        .for_each(|store| _ = store.remove(omitted));
    propose(&cluster, end_pass()).await;
    until_reported(&cluster, 1).await;
    assert_eq!(verify(&cluster).await.missing_blobs, [omitted.to_string()]);
}
