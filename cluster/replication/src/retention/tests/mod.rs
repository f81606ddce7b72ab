mod archived;
mod chunks;
mod clocks;
mod damage;
mod layers;
mod marks;
mod variants;

use std::{collections::BTreeSet, ops::Deref, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use weir_core::{
    Keyspace,
    blob::{Inventory, collect, put_bytes},
    testing::sample,
};
use weir_metadata::{
    Command, Pin, RefKind, RefValue, Response, Settings,
    placement::view::View,
    refs::manifest::{self, ArtifactParts},
    testing::{
        commands::{pin_refs, set_refs},
        states::epoch_of,
    },
};

use super::*;
use crate::{
    gateway::Replicated,
    testing::{Faults, TestCluster, TestNode, Verb},
};

const SWEEP: Duration = Duration::from_secs(60);

/// A test cluster in which node 1 is the leader and runs retention.
struct Cluster {
    nodes: TestCluster,
    blobs: Arc<dyn ClusterBlobs>,
    retention: RetentionTask,
    view: watch::Receiver<Arc<View>>,
    /// The current Unix time of the test's clock.
    now: Arc<AtomicU64>,
}

impl Deref for Cluster {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.nodes
    }
}

impl Cluster {
    fn start(nodes: u64) -> Self {
        Self::with_layer(nodes, |node| Arc::new(node.blobs))
    }

    fn with_layer(nodes: u64, layer: impl FnOnce(TestNode) -> Arc<dyn ClusterBlobs>) -> Self {
        let me = NodeId(1);
        let nodes = TestCluster::new(nodes, Settings::default());
        let node = nodes.node(me);
        let now = Arc::<AtomicU64>::default();
        let view = node.view.clone();
        let clock = Arc::clone(&now);
        let blobs = layer(node);
        let retention = RetentionTask::start(RetentionParts {
            me,
            blobs: Arc::clone(&blobs),
            peers: Arc::new(nodes.peers.clone()),
            consensus: nodes.consensus.clone(),
            clock: Arc::new(move || clock.load(Ordering::Relaxed)),
            interval: SWEEP,
        });
        Self {
            nodes,
            blobs,
            retention,
            view,
            now,
        }
    }

    fn view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    /// Stores a blob on all of its owners, and returns its digest.
    async fn blob(&self, seed: u64) -> Digest {
        self.store(sample(seed, 100)).await
    }

    async fn store(&self, bytes: Bytes) -> Digest {
        let digest = Digest::of(&bytes);
        for owner in self.view().owners(digest) {
            let stored = put_bytes(&self.stores[&owner], bytes.clone()).await;
            stored.unwrap();
        }
        digest
    }

    /// Pushes a ref, and returns its revision.
    async fn push(&self, name: &str, digest: Digest, manifest: Option<Digest>) -> u64 {
        let value = RefValue {
            digest,
            manifest,
            index_only: false,
            expire_at: None,
            pushed_at: self.now.load(Ordering::Relaxed),
            pushed_by: String::new(),
        };
        self.set(name, value).await
    }

    async fn set(&self, name: &str, value: RefValue) -> u64 {
        let keys = vec![key(name)];
        match self.consensus.propose(set_refs(keys, value)).await {
            Ok(Response::Done { revision }) => revision,
            rejected => panic!("{rejected:?}"),
        }
    }

    async fn refs(&self) -> Vec<String> {
        let refs = self.consensus.applied_refs(None, usize::MAX).await;
        refs.unwrap().into_iter().map(|(key, _)| key.uri).collect()
    }

    fn calls(&self, verb: Verb) -> Vec<u64> {
        let nodes = self.stores.keys();
        nodes.map(|node| self.peers.calls(*node, verb)).collect()
    }
}

fn key(name: &str) -> RefKey {
    RefKey::new(RefKind::Blob, "", name, vec![])
}

fn down() -> Faults {
    Faults {
        down: true,
        ..Faults::default()
    }
}

#[tokio::test(start_paused = true)]
async fn refs_go_when_target_or_manifest_is_gone_and_nothing_is_used_for_it() {
    let cluster = Cluster::start(3);
    let [target, manifest, no_target, no_manifest] = [
        cluster.blob(1).await,
        cluster.blob(2).await,
        cluster.blob(3).await,
        cluster.blob(4).await,
    ];
    cluster.push("empty", Digest::EMPTY, None).await;
    cluster.push("plain", target, None).await;
    cluster.push("whole", target, Some(manifest)).await;
    cluster.push("no target", no_target, Some(manifest)).await;
    cluster.push("no manifest", target, Some(no_manifest)).await;
    cluster.push("neither", no_target, None).await;
    sleep(SWEEP + PAUSE).await;
    assert_eq!(cluster.refs().await.len(), 6);
    // All refs are complete, so each owner gets exactly one message.
    assert_eq!(cluster.calls(Verb::Lacking), [0, 1, 1]);
    cluster.evict(no_target);
    cluster.evict(no_manifest);
    sleep(SWEEP + PAUSE).await;
    assert_eq!(cluster.refs().await, ["empty", "plain", "whole"]);
    assert_eq!(cluster.retention.removed_refs(), 3);
    assert_eq!(cluster.calls(Verb::FindMissing), [0; 3]);
}

/// A wait that is long enough for the pause after a page.
const PAUSE: Duration = Duration::from_secs(20);

#[tokio::test(start_paused = true)]
async fn a_ref_stays_unless_every_node_reports_its_blob_missing() {
    let cluster = Cluster::start(5);
    let gone = Digest::of(&sample(1, 100));
    cluster.push("gone", gone, None).await;
    let view = cluster.view();
    let holders = view.holders(gone);
    let others = [holders.owners, holders.fallbacks].concat();
    assert_eq!(others.len(), 5);
    let state = cluster.consensus.state().borrow().clone();
    let newer = View::from_state(NodeId(1), &epoch_of(&state, &[1, 2, 3]), None);
    let (_sender, ahead) = watch::channel(Arc::new(newer));
    let (_sender, now) = watch::channel(cluster.view());
    for node in others.iter().copied().filter(|id| *id != NodeId(1)) {
        cluster.peers.set(node, down());
        sleep(SWEEP + PAUSE).await;
        assert_eq!(cluster.refs().await, ["gone"], "{node} is down");
        cluster.peers.heal();
        // This node has seen an epoch with different owners.
        cluster.peers.set_view(node, ahead.clone());
        sleep(SWEEP + PAUSE).await;
        assert_eq!(cluster.refs().await, ["gone"], "{node} is ahead");
        cluster.peers.set_view(node, now.clone());
    }
    for node in others {
        put_bytes(&cluster.stores[&node], sample(1, 100))
            .await
            .unwrap();
        sleep(SWEEP + PAUSE).await;
        assert_eq!(cluster.refs().await, ["gone"], "{node} holds it");
        cluster.evict(gone);
    }
    sleep(SWEEP + PAUSE).await;
    assert!(cluster.refs().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_moves_to_its_owner_while_nodes_are_asked_is_found() {
    let cluster = Cluster::start(5);
    let digest = Digest::of(&sample(1, 100));
    let view = cluster.view();
    let mut fallbacks = view.fallbacks(digest).into_iter();
    let fallback = fallbacks.rfind(|id| *id != NodeId(1)).unwrap();
    let owner = view.owners(digest).find(|id| *id != NodeId(1)).unwrap();
    put_bytes(&cluster.stores[&fallback], sample(1, 100))
        .await
        .unwrap();
    cluster.push("moving", digest, None).await;
    let delay = Duration::from_secs(4);
    let slow = Faults {
        delay,
        ..Faults::default()
    };
    cluster.peers.set(fallback, slow);
    // By now the owners have reported the blob missing, and the fallback replica has not responded.
    sleep(SWEEP + delay / 2).await;
    assert_eq!(cluster.peers.calls(fallback, Verb::Lacking), 1);
    put_bytes(&cluster.stores[&owner], sample(1, 100))
        .await
        .unwrap();
    assert!(cluster.stores[&fallback].remove(digest));
    sleep(PAUSE).await;
    assert_eq!(cluster.peers.calls(owner, Verb::Lacking), 2);
    assert_eq!(cluster.refs().await, ["moving"]);
}

#[tokio::test(start_paused = true)]
async fn what_a_fetch_tells_goes_soon_and_a_newer_push_stays() {
    let cluster = Cluster::start(3);
    let target = cluster.blob(1).await;
    let file = cluster.blob(2).await;
    let suspect = |name, revision| Suspect {
        key: key(name),
        revision,
        blobs: vec![file],
    };
    let first = cluster.push("old", target, None).await;
    let again = cluster.push("again", target, None).await;
    cluster.push("again", target, None).await;
    let suspects = cluster.retention.suspects();
    let reported = [suspect("old", first), suspect("again", again)];
    // A fetch's report may be wrong, or the blob may have been uploaded again.
    suspects.send(reported[0].clone()).await.unwrap();
    sleep(PAUSE).await;
    assert_eq!(cluster.refs().await, ["again", "old"]);
    cluster.evict(file);
    for suspect in reported {
        suspects.send(suspect).await.unwrap();
    }
    sleep(PAUSE).await;
    assert_eq!(cluster.refs().await, ["again"]);
}

/// The parts of an artifact, each a separate blob, and the manifest that lists them.
struct Artifact {
    files: Digest,
    build_tree: Digest,
    manifest: Digest,
}

impl Cluster {
    async fn artifact(&self, seed: u64) -> Artifact {
        let files = self.blob(seed).await;
        let build_tree = self.blob(seed + 1).await;
        let closure = vec![
            (files, ArtifactParts::FILES),
            (build_tree, ArtifactParts::BUILD_TREE),
        ];
        let manifest = manifest::encode(Keyspace::SHARED, closure);
        let manifest = self.store(manifest.into()).await;
        Artifact {
            files,
            build_tree,
            manifest,
        }
    }

    async fn settle_rules(&self, text: &str) {
        let replaces = self.state().retention.rules.revision;
        let text = text.into();
        let set = Command::SetRetention { text, replaces };
        let done = self.consensus.propose(set).await.unwrap();
        assert!(matches!(done, Response::Done { .. }), "{done:?}");
    }

    /// Returns the retention pass that has marked a blob on each of its owners.
    fn passes(&self, blob: Digest) -> Vec<u32> {
        let owners: Vec<_> = self.view().owners(blob).collect();
        let passes = owners.iter().map(|owner| self.stores[owner].pass_of(blob));
        passes.collect()
    }
}

const DAY: u64 = 86_400;

#[tokio::test(start_paused = true)]
async fn a_pass_keeps_what_rules_say_on_every_owner_and_ends_for_those_it_reached() {
    let cluster = Cluster::start(4);
    cluster.now.store(100 * DAY, Ordering::Relaxed);
    let kept = cluster.artifact(10).await;
    let other = cluster.artifact(20).await;
    cluster
        .push("main/app/1", kept.files, Some(kept.manifest))
        .await;
    cluster
        .push("tmp/app/1", other.files, Some(other.manifest))
        .await;
    cluster
        .settle_rules("[[rule]]\nname = 'main'\nuri = 'main/*'\nkeep = '30d'\nbuild_trees = '7d'")
        .await;
    // The pass starts immediately, not at the next sweep.
    sleep(PAUSE).await;
    let retention = cluster.state().retention.clone();
    assert_eq!((retention.pass, retention.covered), (1, retention.changed));
    assert_eq!(retention.reached.len(), 4);
    for blob in [kept.files, kept.build_tree, kept.manifest] {
        assert_eq!(cluster.passes(blob), [1, 1, 1]);
    }
    for blob in [other.files, other.build_tree, other.manifest] {
        assert_eq!(cluster.passes(blob), [0, 0, 0]);
    }
    let rows: Vec<_> = retention.usage.rules.iter().collect();
    assert_eq!(rows[0].name, "main");
    assert_eq!(rows[1].name, "no rule");
    assert_eq!((rows[0].refs, rows[1].refs), (1, 1));

    // A node that does not respond keeps its previous marks.
    cluster.now.fetch_add(8 * DAY, Ordering::Relaxed);
    let down_node = cluster.view().owners(kept.files).next().unwrap();
    cluster.peers.set(down_node, down());
    cluster.sweep().await;
    let retention = cluster.state().retention.clone();
    assert_eq!(retention.pass, 2);
    let expected = if down_node == NodeId(1) { 2 } else { 1 };
    assert_eq!(retention.reached[&down_node], expected);
    // The build tree expired earlier. It was first trimmed from the ref, and then no longer marked.
    let found = cluster.consensus.applied_ref(&key("main/app/1")).unwrap();
    assert_eq!(found.unwrap().without, ArtifactParts::BUILD_TREE);
    assert!(cluster.passes(kept.build_tree).iter().all(|pass| *pass < 2));
    assert!(cluster.passes(kept.files).contains(&2));

    // The rule's period has ended, and the ref has not been used.
    cluster.peers.heal();
    cluster.now.fetch_add(23 * DAY, Ordering::Relaxed);
    cluster.sweep().await;
    assert!(cluster.passes(kept.files).iter().all(|pass| *pass < 3));
    assert_eq!(cluster.refs().await, ["main/app/1", "tmp/app/1"]);
}

#[tokio::test(start_paused = true)]
async fn passes_go_on_after_a_clock_was_ahead() {
    let cluster = Cluster::start(1);
    for (pass, day) in [(1, 5_000), (2, 100), (2, 100), (3, 101)] {
        cluster.now.store(day * DAY, Ordering::Relaxed);
        cluster.sweep().await;
        assert_eq!(cluster.state().retention.pass, pass, "day {day}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pass_ends_only_with_the_manifests_that_some_node_holds() {
    let cluster = Cluster::start(5);
    let artifact = cluster.artifact(10).await;
    let manifest = artifact.manifest;
    let view = cluster.view();
    let owner = view.owners(manifest).next().unwrap();
    let bytes = cluster.stores[&owner].read(manifest).await.unwrap();
    let bytes = collect(bytes).await.unwrap();
    // Place the only copy on a node that has not yet passed it to the owners.
    cluster.evict(manifest);
    let mut fallbacks = view.fallbacks(manifest).into_iter();
    let fallback = fallbacks.find(|id| *id != NodeId(1)).unwrap();
    let stored = put_bytes(&cluster.stores[&fallback], bytes).await;
    stored.unwrap();
    let damaged = Faults {
        corrupt: true,
        ..Faults::default()
    };
    cluster.peers.set(fallback, damaged);
    cluster.push("a", artifact.files, Some(manifest)).await;
    cluster
        .settle_rules("[[rule]]\nname = 'all'\nkeep = 'forever'")
        .await;
    sleep(PAUSE).await;
    assert_eq!(cluster.state().retention.pass, 0);
    cluster.peers.heal();
    cluster.sweep().await;
    assert_eq!(cluster.state().retention.pass, 1);
    for blob in [artifact.files, artifact.build_tree] {
        assert_eq!(cluster.passes(blob), [1, 1, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_rule_for_old_refs_takes_no_young_one_from_an_index() {
    let cluster = Cluster::start(1);
    cluster.now.store(100 * DAY, Ordering::Relaxed);
    for (name, age) in [("young", 1), ("kept", 40), ("over", 95)] {
        let value = RefValue {
            digest: Digest::of(b"elsewhere"),
            manifest: None,
            index_only: true,
            expire_at: None,
            pushed_at: (100 - age) * DAY,
            pushed_by: String::new(),
        };
        cluster.set(name, value).await;
    }
    cluster
        .settle_rules("[[rule]]\nname = 'old'\nolder_than = '30d'\nkeep = '90d'")
        .await;
    sleep(PAUSE).await;
    assert_eq!(cluster.refs().await, ["kept", "young"]);
}

#[tokio::test(start_paused = true)]
async fn refs_go_when_their_time_is_over_and_pins_hold_them() {
    let cluster = Cluster::start(3);
    cluster.now.store(100 * DAY, Ordering::Relaxed);
    let blob = cluster.blob(1).await;
    let value = |index_only, expire_at| RefValue {
        digest: blob,
        manifest: None,
        index_only,
        expire_at,
        pushed_at: 100 * DAY,
        pushed_by: String::new(),
    };
    cluster.set("expires", value(false, Some(101 * DAY))).await;
    let pinned = cluster.set("pinned", value(false, Some(101 * DAY))).await;
    cluster.set("index/a", value(true, None)).await;
    cluster.set("other/a", value(true, None)).await;
    let pin = Some(Pin {
        until: None,
        note: "release".into(),
    });
    let refs = vec![(key("pinned"), pinned)];
    let done = cluster.consensus.propose(pin_refs(refs, pin));
    done.await.unwrap();
    cluster
        .settle_rules("[[rule]]\nname = 'index'\nuri = 'index/*'\nkeep = '2d'")
        .await;
    sleep(PAUSE).await;
    assert_eq!(cluster.refs().await.len(), 4);
    assert_eq!(cluster.passes(blob), [1, 1, 1], "it is pinned");
    cluster.now.fetch_add(3 * DAY, Ordering::Relaxed);
    cluster.sweep().await;
    assert_eq!(cluster.refs().await, ["other/a", "pinned"]);
}

#[tokio::test(start_paused = true)]
async fn the_newest_artifacts_are_the_same_after_a_restore() {
    let cluster = Cluster::start(1);
    // A restore sets refs one by one, in key order. One artifact has several refs.
    for (number, day) in [3, 2, 3, 1].into_iter().enumerate() {
        cluster.now.store(day * DAY, Ordering::Relaxed);
        let blob = cluster.blob(day).await;
        cluster.push(&format!("p/a/{number}"), blob, None).await;
    }
    cluster.now.store(4 * DAY, Ordering::Relaxed);
    cluster
        .settle_rules("[[rule]]\nname = 'last'\nkeep_last = 2")
        .await;
    sleep(PAUSE).await;
    let passes = [1, 2, 3].map(|day| cluster.passes(Digest::of(&sample(day, 100)))[0]);
    assert_eq!(passes, [0, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn the_newest_artifacts_of_an_element_are_kept_across_pages() {
    let cluster = Cluster::start(1);
    let count = PAGE_REFS + 500;
    let mut blobs = Vec::new();
    for number in 0..count {
        let blob = cluster.blob(number as u64).await;
        // The order of the names is unrelated to the order of the pushes.
        let name = format!("p/a/{:06}", number * 7_919 % count);
        cluster.push(&name, blob, None).await;
        blobs.push(blob);
    }
    let single = cluster.blob(1_000_000).await;
    cluster.push("p/b/1", single, None).await;
    cluster
        .settle_rules("[[rule]]\nname = 'last'\nkeep_last = 3")
        .await;
    sleep(3 * PAUSE).await;
    assert_eq!(cluster.state().retention.pass, 1);
    let kept = blobs.iter().filter(|blob| cluster.passes(**blob) == [1]);
    let kept: Vec<_> = kept.copied().collect();
    assert_eq!(kept, blobs[count - 3..]);
    assert_eq!(cluster.passes(single), [1]);
}

impl Cluster {
    /// Waits for the next sweep, including its pauses.
    async fn sweep(&self) {
        sleep(SWEEP + PAUSE).await;
    }
}

mod long {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "long"]
    async fn a_sweep_goes_page_by_page_and_only_where_a_leader_is() {
        let cluster = Cluster::start(3);
        let here = cluster.blob(1).await;
        let count = 2 * PAGE_REFS + PAGE_REFS / 2;
        let mut kept = BTreeSet::new();
        for number in 0..count {
            let name = format!("{number:06}");
            let gone = number % 5 == 0;
            let digest = if gone { Digest::of(b"gone") } else { here };
            cluster.push(&name, digest, None).await;
            if !gone {
                kept.insert(name);
            }
        }
        cluster.consensus.set_quorum(false);
        let begun = Instant::now();
        sleep(SWEEP + PAUSE).await;
        assert_eq!(cluster.calls(Verb::Lacking), [0; 3]);
        cluster.consensus.set_quorum(true);
        while cluster.refs().await.len() > kept.len() {
            assert!(begun.elapsed() < 5 * SWEEP, "the sweep does not end");
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(cluster.refs().await, kept.into_iter().collect::<Vec<_>>());
        // Each page was followed by a pause.
        assert!(begun.elapsed() >= 2 * SWEEP + Duration::from_secs(2));
    }
}
