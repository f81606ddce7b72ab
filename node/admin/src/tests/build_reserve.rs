//! Protects: refs that were pushed beyond the limit of `build_reserve` are retained once they fit,
//! releases first, and are reported until then.

use futures::TryStreamExt;
use weir_core::{Digest, NodeId, blob::put_bytes, testing::sample};
use weir_metadata::{
    Command, RefFlags, RefKey, RefKind, RefValue,
    consensus::Consensus,
    push::{Push, PushedName},
    testing::{archive_config, set_archive},
};
use weir_proto::cluster::VerifyRefsRequest;

use super::Cluster;
use crate::tests::confirmed;

const LIMIT: u64 = 100_000;

const RULES: &str = "rule = [{ name = 'month', keep = '30d' }, \
                     { name = 'releases', instance = 'release', keep = 'forever', archive = true }]";

impl Cluster {
    /// Sets the reserve and the rules of a one-node cluster, which is then at its limit.
    async fn at_limit(self) -> Self {
        let pairs = ["build_reserve=50%".into()];
        let changed = self
            .admin
            .configuration
            .change_settings(&pairs, &confirmed())
            .await;
        changed.unwrap();
        let text = RULES.into();
        let replaces = 0;
        self.run(Command::SetRetention { text, replaces }).await;
        self.leave_free(0);
        self
    }

    async fn run(&self, command: Command) {
        self.admin.cluster.propose(command).await.unwrap();
    }

    fn leave_free(&self, bytes: u64) {
        let usage = &mut self.report.lock().unwrap().volume;
        (usage.retained_bytes, usage.retained_limit_bytes) = (Some(LIMIT - bytes), Some(LIMIT));
    }

    async fn push_over_limit(&self, instance: &str, bytes: usize) -> Digest {
        let stored = put_bytes(&self.stores[&NodeId(1)], sample(1, bytes)).await;
        let digest = stored.unwrap();
        let now = self.admin.cluster.now();
        let name = PushedName {
            key: RefKey::new(RefKind::Blob, instance, "urn:a", Vec::new()),
            flags: RefFlags::OVER_LIMIT,
            protection: None,
            lost: None,
        };
        let value = RefValue {
            digest,
            manifest: None,
            index_only: false,
            expire_at: None,
            pushed_at: now,
            pushed_by: "token:ci".into(),
        };
        self.run(Command::Publish(Push {
            names: vec![name],
            value,
            now,
            address: String::new(),
        }))
        .await;
        digest
    }

    /// Runs a round, and returns the instances of the refs that are still flagged.
    async fn still_waiting(&self) -> Vec<String> {
        self.admin.refs.retain_waiting().await.unwrap();
        let mut refs = self.consensus.applied_refs(None, 10).await.unwrap();
        refs.retain(|(_, found)| found.flags.contains(RefFlags::OVER_LIMIT));
        refs.into_iter().map(|(key, _)| key.instance).collect()
    }

    async fn archive_state_of_release(&self) -> String {
        let request = VerifyRefsRequest::default();
        let refs = &self.admin.refs;
        let updates = refs.verify_refs(request, |text| text == "release").await;
        let updates: Vec<_> = updates.unwrap().try_collect().await.unwrap();
        let verified = updates.into_iter().find_map(|response| response.verified);
        verified.unwrap().archive
    }
}

#[tokio::test]
async fn releases_are_retained_first_and_nothing_reaches_the_limit_again() {
    let cluster = Cluster::of(1, 1, 1).at_limit().await;
    cluster.run(set_archive(archive_config(1))).await;
    let nightly = cluster.push_over_limit("nightly", 1_000).await;
    let release = cluster.push_over_limit("release", 20_000).await;
    let is_marked = |blob| cluster.stores[&NodeId(1)].pass_of(blob) > 0;
    for free in [0, 15_000, 20_000] {
        cluster.leave_free(free);
        assert_eq!(cluster.still_waiting().await, ["nightly", "release"]);
        assert!(!is_marked(release) && !is_marked(nightly));
        let said = cluster.weaker().await.concat();
        assert!(said.contains("2 refs were pushed beyond"), "{said}");
        assert_eq!(cluster.archive_state_of_release().await, "none");
    }

    // The test's store does not count marks, so the headroom stays as it is set.
    cluster.leave_free(20_001);
    assert_eq!(cluster.still_waiting().await, [""; 0]);
    assert!(is_marked(release) && is_marked(nightly));
    assert_eq!(cluster.archive_state_of_release().await, "waiting");
    let said = cluster.weaker().await.concat();
    assert!(!said.contains("pushed beyond"), "{said}");
}

#[tokio::test]
async fn only_releases_take_the_last_tenth_of_the_limit() {
    let cluster = Cluster::of(1, 1, 1).at_limit().await;
    cluster.push_over_limit("nightly", 1_000).await;
    cluster.push_over_limit("release", 2_000).await;
    cluster.leave_free(LIMIT / 10 + 1_000);
    assert_eq!(cluster.still_waiting().await, ["nightly"]);
}

#[tokio::test]
async fn a_ref_that_was_evicted_while_it_waited_is_removed() {
    let cluster = Cluster::of(1, 1, 1).at_limit().await;
    cluster.evict(cluster.push_over_limit("release", 1_000).await);
    cluster.leave_free(LIMIT);
    cluster.still_waiting().await;
    assert_eq!(cluster.consensus.applied_refs(None, 1).await.unwrap(), []);
}
