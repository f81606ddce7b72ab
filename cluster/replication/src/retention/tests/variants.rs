//! Protects: `keep_last` counts the artifacts of each architecture separately, and releases none
//! without proof that newer ones replace it.

use prost::Message;
use weir_metadata::refs::artifact_name::PREFIX;
use weir_proto::{buildstream::v2::Artifact, reapi};

use super::{super::rules::Rules, *};

const RULES: &str = "[[rule]]\nname = 'last'\nkeep_last = 2";

/// The blobs of an artifact.
#[derive(Clone, Copy)]
struct Build {
    target: Digest,
    metadata: Digest,
}

impl Cluster {
    /// Pushes builds of one element in this order, each with another environment.
    async fn builds<const N: usize>(&self, platforms: [(&str, &str); N]) -> [Build; N] {
        let mut builds = Vec::new();
        for (number, (os, arch)) in platforms.into_iter().enumerate() {
            let text = format!(
                "environment:\n  VERSION: '{number}'\nsandbox-config:\n  build-os: {os}\n  \
                 build-arch: {arch}\n"
            );
            let metadata = self.store(text.into()).await;
            let artifact = Artifact {
                low_diversity_meta: Some(reapi::Digest {
                    hash: metadata.hash_hex(),
                    size_bytes: metadata.size as i64,
                }),
                ..Artifact::default()
            };
            let target = self.store(artifact.encode_to_vec().into()).await;
            let name = format!("{PREFIX}os/image/{number}");
            self.push(&name, target, None).await;
            builds.push(Build { target, metadata });
        }
        std::array::from_fn(|number| builds[number])
    }

    fn admin(&self) -> RetentionAdmin {
        RetentionAdmin::new(Arc::clone(&self.blobs), self.consensus.state())
    }

    /// Returns for each ref whether [`RULES`] retain it, evaluating each on a page of its own.
    async fn retained(&self, admin: &RetentionAdmin) -> Vec<bool> {
        let rules = Arc::new(Rules::parse(RULES).unwrap());
        let refs = self.consensus.applied_refs(None, usize::MAX).await.unwrap();
        let mut retained = Vec::new();
        for page in refs.chunks(1) {
            let verdicts = admin.evaluate(&*self.consensus, &rules, page, 0).await;
            retained.push(verdicts.unwrap()[0].by.has_rule());
        }
        retained
    }
}

const ARM: (&str, &str) = ("linux", "aarch64");
const X86: (&str, &str) = ("linux", "x86-64");

#[tokio::test(start_paused = true)]
async fn a_frequent_platform_displaces_only_its_own_artifacts() {
    let cluster = Cluster::start(1);
    let platforms = [ARM, ("freebsd", "x86-64"), X86, X86, X86];
    let builds = cluster.builds(platforms).await;
    cluster.settle_rules(RULES).await;
    sleep(PAUSE).await;
    let passes = builds.map(|build| cluster.passes(build.target)[0]);
    assert_eq!(passes, [1, 1, 0, 1, 1]);
    let retained = cluster.retained(&cluster.admin()).await;
    assert_eq!(retained, passes.map(|pass| pass == 1));
}

#[tokio::test(start_paused = true)]
async fn an_evicted_artifact_displaces_none_and_an_unreadable_one_stays() {
    let cluster = Cluster::start(3);
    let builds = cluster.builds([X86; 5]).await;
    let informed = cluster.admin();
    let newest = [false, false, false, true, true];
    assert_eq!(cluster.retained(&informed).await, newest);

    cluster.evict(builds[0].target);
    cluster.evict(builds[3].metadata);
    let retained = cluster.retained(&cluster.admin()).await;
    assert_eq!(retained, [false, false, true, true, true]);

    // The evicted blobs might be on these nodes.
    cluster.down(NodeId(2));
    cluster.down(NodeId(3));
    assert!(cluster.retained(&cluster.admin()).await[0]);
    // An artifact that has been read once is not read again.
    assert_eq!(cluster.retained(&informed).await, newest);
}
