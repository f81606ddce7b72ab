//! Tests that a pin survives the loss of a blob, and that a node derives the marks that it has
//! missed.

use weir_metadata::testing::commands::pin_refs;

use super::*;

const ALL: Missed = Missed {
    pushes_after: None,
    pins_after: None,
};

impl Cluster {
    /// Pushes an artifact, and pins it without marking anything.
    async fn pinned(&self, name: &str, seed: u64) -> Artifact {
        let artifact = self.artifact(seed).await;
        let revision = self
            .push(name, artifact.files, Some(artifact.manifest))
            .await;
        let pin = Some(Pin {
            until: None,
            note: String::new(),
        });
        let refs = vec![(key(name), revision)];
        self.consensus.propose(pin_refs(refs, pin)).await.unwrap();
        artifact
    }

    async fn run_pass(&self) {
        self.consensus.propose(Command::RequestPass).await.unwrap();
        sleep(PAUSE).await;
    }

    /// Runs the mark catch-up on node 1.
    async fn catch_up(&self, missed: Missed) -> Result<(), weir_core::Error> {
        let parts = RetentionParts {
            me: NodeId(1),
            blobs: Arc::clone(&self.blobs),
            peers: Arc::new(self.peers.clone()),
            consensus: Arc::clone(&self.consensus) as _,
            clock: Arc::new(|| 0),
            interval: SWEEP,
        };
        let local = Arc::new(self.stores[&NodeId(1)].clone());
        MarkCatchUp::new(&parts, local).run(missed).await
    }

    fn is_marked_here(&self, blob: Digest) -> bool {
        self.stores[&NodeId(1)].pass_of(blob) > 0
    }
}

#[tokio::test(start_paused = true)]
async fn a_pinned_ref_with_a_lost_blob_is_reported_and_keeps_its_other_blobs() {
    for loses_target in [true, false] {
        let cluster = Cluster::start(3);
        let Artifact {
            files, build_tree, ..
        } = cluster.pinned("release", 10).await;
        let (lost, left) = if loses_target {
            (files, build_tree)
        } else {
            (build_tree, files)
        };
        cluster.evict(lost);
        cluster.run_pass().await;
        sleep(SWEEP + PAUSE).await;
        assert_eq!(cluster.refs().await, ["release"]);
        assert_eq!(
            cluster.state().retention.damaged.refs[&key("release")].blob,
            lost
        );
        assert_eq!(cluster.passes(left), [cluster.state().retention.pass; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_manifest_of_a_pin_holds_up_passes_until_its_loss_is_confirmed() {
    let cluster = Cluster::start(3);
    cluster.run_pass().await;
    let manifest = cluster.pinned("release", 10).await.manifest;
    cluster.evict(manifest);
    cluster.peers.set(NodeId(3), down());
    cluster.run_pass().await;
    assert!(cluster.state().retention.is_pass_pending());
    cluster.catch_up(ALL).await.unwrap_err();

    cluster.peers.heal();
    sleep(SWEEP + PAUSE).await;
    assert!(!cluster.state().retention.is_pass_pending());
    cluster.peers.set(NodeId(3), down());
    cluster.catch_up(ALL).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_marks_its_own_copies_of_the_pins_and_pushes_that_it_has_missed() {
    let cluster = Cluster::start(3);
    cluster
        .settle_rules("[[rule]]\nname = 'kept'\nuri = 'kept/*'\nkeep = 'forever'")
        .await;
    sleep(PAUSE).await;
    let old_pin = cluster.pinned("old", 10).await;
    let old_push = cluster.blob(1).await;
    let position = cluster.push("kept/old", old_push, None).await;
    let pin = cluster.pinned("new", 20).await;
    let push = cluster.blob(2).await;
    let other = cluster.blob(3).await;
    cluster.push("kept/new", push, None).await;
    cluster.push("other", other, None).await;
    let blobs = [
        old_pin.build_tree,
        old_push,
        pin.build_tree,
        pin.manifest,
        push,
        other,
    ];
    let marks = || blobs.map(|blob| cluster.is_marked_here(blob));

    let since = Missed {
        pushes_after: Some(position),
        pins_after: Some(position),
    };
    cluster.catch_up(since).await.unwrap();
    assert_eq!(marks(), [false, false, true, true, true, false]);
    cluster.catch_up(ALL).await.unwrap();
    assert_eq!(marks(), [true, true, true, true, true, false]);
    assert_eq!(
        cluster.stores[&NodeId(2)].pass_of(push),
        0,
        "other nodes are not marked"
    );
}
