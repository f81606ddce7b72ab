//! Tests that an archived ref frees its space on the nodes without being removed, and is protected
//! on them again once the cluster has no archive.

use weir_metadata::{
    archive::{ArchiveId, ArchiveStep},
    testing::{archive_config, set_archive},
};

use super::*;

impl Cluster {
    async fn agree(&self, command: Command) {
        let done = self.consensus.propose(command).await.unwrap();
        assert!(matches!(done, Response::Done { .. }), "{done:?}");
    }

    /// Pushes an archived ref, and returns its revision.
    async fn push_archived(&self, target: Digest, artifact: &Artifact) -> u64 {
        self.agree(set_archive(archive_config(1))).await;
        let revision = self.push("a", target, Some(artifact.manifest)).await;
        let archive = Command::ArchiveRefs {
            refs: vec![(key("a"), revision)],
            archive: ArchiveId(1),
            round: None,
        };
        self.agree(archive).await;
        revision
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_manifest_and_the_target_are_marked_until_the_archive_is_removed() {
    let cluster = Cluster::start(1);
    let artifact = cluster.artifact(10).await;
    cluster.push_archived(artifact.files, &artifact).await;
    let rules = "[[rule]]\nname = 'all'\nkeep = 'forever'";
    cluster.settle_rules(rules).await;
    sleep(PAUSE).await;
    let blobs = [artifact.manifest, artifact.files, artifact.build_tree];
    let passes = || blobs.map(|blob| cluster.passes(blob)[0]);
    assert_eq!(passes(), [1, 1, 0]);

    let step = ArchiveStep::Remove { pass: None };
    cluster.agree(Command::ChangeArchive { step }).await;
    sleep(PAUSE).await;
    assert_eq!(passes(), [2, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn it_is_not_removed_for_missing_blobs() {
    let cluster = Cluster::start(3);
    let artifact = cluster.artifact(10).await;
    let revision = cluster.push_archived(artifact.files, &artifact).await;
    cluster.push("b", artifact.files, None).await;
    let blobs = vec![artifact.manifest, artifact.files];
    blobs.iter().for_each(|blob| cluster.evict(*blob));
    let suspect = Suspect {
        key: key("a"),
        revision,
        blobs,
    };
    cluster.retention.suspects().send(suspect).await.unwrap();
    sleep(SWEEP + PAUSE).await;
    assert_eq!(cluster.refs().await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn a_daily_pass_counts_and_marks_it_without_reading_its_manifest() {
    let cluster = Cluster::start(1);
    let artifact = cluster.artifact(10).await;
    cluster.push_archived(artifact.files, &artifact).await;
    cluster
        .settle_rules("[[rule]]\nname = 'all'\nkeep = 'forever'")
        .await;
    sleep(PAUSE).await;
    let usage = || cluster.consensus.state().borrow().retention.usage.clone();
    let before = usage();
    cluster.evict(artifact.manifest);
    cluster.now.fetch_add(DAY, Ordering::Relaxed);
    sleep(SWEEP + PAUSE).await;
    assert_eq!(cluster.passes(artifact.files), [2]);
    assert_eq!((usage().rules, usage().parts), (before.rules, before.parts));
}
