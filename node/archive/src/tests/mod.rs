//! Rounds of archiving on one node, with the store, the consensus and the bucket in memory.
//!
//! Protects: every archived ref can be read from the bucket alone, despite garbage
//! collection, purges, damage and former leaders.

mod altered_backups;
mod faults;
mod increments;

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt;
use object_store::memory::InMemory;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use weir_core::{
    Digest, Keyspace,
    blob::{ClusterBlobs, Put, put_bytes},
    testing::{MemoryStore, sample},
};
use weir_metadata::{
    Command, ContentHash, Pin, RefKind, RefValue, Settings,
    archive::{ArchiveConfig, ArchiveProgress, ArchiveStep},
    refs::manifest::{self, ArtifactParts},
    testing::{
        archive_config,
        commands::{pin_refs, set_refs},
        set_archive,
    },
};
use weir_replication::{chunking::Chunked, testing::TestCluster};

use super::{
    archiver::Archiver,
    bucket::Bucket,
    marker::Marker,
    round::{Round, propose},
    verify::Finding,
    *,
};

/// Memory setting that results in packs of 1 MiB.
const MEMORY_BYTES: u64 = 4 << 20;

struct Node {
    archive: Arc<Archive>,
    archiver: Archiver,
    store: MemoryStore,
    chunked: Chunked,
    bucket: Bucket,
    config: ArchiveConfig,
}

fn key(name: &str) -> RefKey {
    RefKey::new(RefKind::Blob, "", name, Vec::new())
}

/// Generates one 100 KB file for each seed.
fn files(seeds: impl IntoIterator<Item = u64>) -> Vec<Bytes> {
    let seeds = seeds.into_iter();
    seeds.map(|seed| sample(seed, 100_000)).collect()
}

impl Node {
    async fn start(grace_seconds: u32) -> Self {
        Self::on(Bucket::of(Arc::new(InMemory::new())), grace_seconds).await
    }

    /// Creates a node that uses this bucket. All nodes have the same cluster id, as after a start
    /// from a snapshot.
    async fn on(bucket: Bucket, grace_seconds: u32) -> Self {
        let me = NodeId(1);
        let cluster = TestCluster::new(1, Settings::default());
        let store = cluster.stores[&me].clone();
        let chunked = cluster.node(me).blobs;
        let archive = Archive::new(ArchiveParts {
            me,
            consensus: cluster.consensus.clone(),
            blobs: Arc::new(chunked.clone()),
            spool: Spool::default(),
            memory_bytes: MEMORY_BYTES,
        });
        let config = ArchiveConfig {
            grace_seconds,
            ..archive_config(1)
        };
        Marker::claim(&bucket, None, config.id, &archive.state())
            .await
            .unwrap();
        archive
            .reader
            .use_bucket(config.bucket.clone(), bucket.clone());
        propose(&archive, set_archive(config.clone()))
            .await
            .unwrap();
        Self {
            archiver: Archiver::new(Arc::clone(&archive)),
            archive,
            store,
            chunked,
            bucket,
            config,
        }
    }

    async fn agree(&self, command: Command) {
        propose(&self.archive, command).await.unwrap();
    }

    fn get(&self, name: &str) -> Ref {
        let found = self.archive.parts.consensus.applied_ref(&key(name));
        found.unwrap().unwrap()
    }

    fn is_archived(&self, name: &str) -> bool {
        self.archive.state().is_archived(&self.get(name))
    }

    fn progress(&self) -> ArchiveProgress {
        self.archive.state().archive.clone().unwrap().progress
    }

    /// Pushes and pins a ref to these files.
    async fn release(&self, name: &str, files: &[Bytes]) {
        let mut closure = Vec::new();
        for file in files {
            let digest = put_bytes(&self.store, file.clone()).await.unwrap();
            closure.push((digest, ArtifactParts::FILES));
        }
        let digest = closure[0].0;
        let manifest = manifest::encode(Keyspace::SHARED, closure).into();
        let value = RefValue {
            digest,
            manifest: Some(put_bytes(&self.store, manifest).await.unwrap()),
            index_only: false,
            expire_at: None,
            pushed_at: 1,
            pushed_by: "ci".into(),
        };
        let keys = vec![key(name)];
        self.agree(set_refs(keys, value)).await;
        self.pin(name, true).await;
    }

    async fn pin(&self, name: &str, is_pinned: bool) {
        let pin = is_pinned.then(|| Pin {
            until: None,
            note: String::new(),
        });
        let refs = vec![(key(name), self.get(name).revision)];
        self.agree(pin_refs(refs, pin)).await;
    }

    /// Runs a full round.
    async fn sync(&mut self) {
        let step = ArchiveStep::Request;
        self.agree(Command::ChangeArchive { step }).await;
        self.archiver.step().await.unwrap();
    }

    /// Returns the names of the packs, and their total size.
    async fn packs(&self) -> (BTreeSet<String>, u64) {
        let packs = self.bucket.list(pack::DIRECTORY).await.unwrap();
        let bytes = packs.iter().map(|pack| pack.size).sum();
        (packs.into_iter().map(|pack| pack.name).collect(), bytes)
    }

    /// `true` if the bucket returns each of these files intact.
    async fn has(&self, files: &[Bytes]) -> bool {
        let catalog = self.archive.reader.refresh().await.unwrap();
        for file in files {
            let read = async { catalog.open(Digest::of(file)).await?.try_collect().await };
            if !read.await.is_ok_and(|read: BytesMut| read == *file) {
                return false;
            }
        }
        true
    }

    /// Returns the problems that a thorough verification finds.
    async fn findings(&self) -> Vec<Finding> {
        let found = parking_lot::Mutex::new(Vec::new());
        let report = |finding| {
            if matches!(
                finding,
                Finding::Damaged { .. } | Finding::Incomplete { .. }
            ) {
                found.lock().push(finding);
            }
            std::future::ready(())
        };
        self.archive.verify(true, report).await.unwrap();
        found.into_inner()
    }
}

#[tokio::test]
async fn blobs_of_every_size_are_compressed_and_written_once() {
    let mut node = Node::start(0).await;
    let mut first = files(1..=5);
    first.extend([sample(6, 1), sample(7, 1 << 20), sample(8, (3 << 20) + 1)]);
    first.push(vec![0; 4 << 20].into());
    node.release("first", &first).await;
    node.sync().await;
    let (packs, bytes) = node.packs().await;
    assert!(packs.len() > 2 && bytes < 5 << 20, "{bytes} in {packs:?}");

    let second = [&first[..], &files([9])].concat();
    node.release("second", &second).await;
    node.sync().await;
    let added = node.packs().await.1 - bytes;
    assert!(added < 110_000, "{added} bytes were added");
    node.store.clear();
    assert!(node.has(&second).await);
    assert_eq!(node.findings().await, []);
    assert_eq!(node.progress().archived_refs, 2);
}

#[tokio::test]
async fn of_a_chunked_blob_only_the_chunks_that_are_new_are_read() {
    let mut node = Node::start(0).await;
    let first = sample(1, 6 << 20);
    let second = Bytes::from([&first[..], &sample(2, 1 << 20)].concat());
    let mut known = Vec::new();
    for (name, file) in [("first", &first), ("second", &second)] {
        node.release(name, std::slice::from_ref(file)).await;
        let blob = Digest::of(file);
        node.store.remove(blob);
        let Ok(Put::Upload(mut upload)) = node.chunked.put_chunked(blob).await else {
            panic!("the blob is present");
        };
        upload.write(file.clone()).await.unwrap();
        upload.commit().await.unwrap();
        // Without these, the whole blob cannot be read.
        assert!(
            known
                .iter()
                .rev()
                .skip(1)
                .all(|chunk| node.store.remove(*chunk))
        );
        node.sync().await;
        assert!(node.is_archived(name));
        known = node.chunked.stored_as(&[blob]).await.unwrap()[&blob]
            .chunks()
            .to_vec();
    }
    node.store.clear();
    assert!(node.has(&[first, second]).await);
    assert_eq!(node.findings().await, []);
}

#[tokio::test]
async fn an_incomplete_ref_waits_and_holds_up_no_other() {
    let mut node = Node::start(0).await;
    let broken = files(1..=3);
    node.release("broken", &broken).await;
    node.release("whole", &files([4])).await;
    node.store.remove(Digest::of(&broken[2]));
    node.sync().await;
    assert!(node.is_archived("whole") && !node.is_archived("broken"));
    assert_eq!(node.progress().waiting_refs, 1);
    assert_ne!(node.progress().waiting_since, 0);

    put_bytes(&node.store, broken[2].clone()).await.unwrap();
    node.sync().await;
    assert!(node.is_archived("broken") && node.has(&broken).await);
    assert_eq!(node.progress().waiting_since, 0);
}

#[tokio::test]
async fn a_ref_does_not_rely_on_a_retired_pack() {
    let mut node = Node::start(3_600).await;
    let release = files(1..=3);
    node.release("a", &release).await;
    node.sync().await;
    let (old, _) = node.packs().await;
    node.pin("a", false).await;
    node.sync().await;
    node.sync().await;
    assert_eq!(node.packs().await.0, old, "within the grace period");

    // The retired pack is the only source now.
    node.store.clear();
    node.pin("a", true).await;
    node.sync().await;
    assert!(node.is_archived("a"));
    for name in old {
        node.bucket.delete(&name).await.unwrap();
    }
    assert!(node.has(&release).await);
}

#[tokio::test]
async fn a_purged_large_blob_is_erased_except_for_pieces_that_others_need() {
    let mut node = Node::start(3_600).await;
    let shared = sample(1, 3 << 20);
    let secret = sample(2, 3 << 20);
    let leaky = Bytes::from([&shared[..], &secret].concat());
    node.release("leaky", std::slice::from_ref(&leaky)).await;
    let innocent = [shared];
    node.release("innocent", &innocent).await;
    node.sync().await;
    node.store.clear();
    let hashes = [ContentHash(Digest::of(&leaky).hash)].into();
    node.agree(Command::PurgeBlob { hashes, at: 1 }).await;
    node.archiver.step().await.unwrap();
    assert_eq!(node.progress().erased_purge, 1);
    let (_, bytes) = node.packs().await;
    assert!(bytes < (3 << 20) + 10_000, "{bytes} bytes are left");
    assert!(node.has(&innocent).await && !node.has(&[leaky]).await);
}

#[tokio::test]
async fn a_lost_pack_is_reported_until_its_blobs_are_pushed_again() {
    let mut node = Node::start(0).await;
    let release = files(1..=3);
    node.release("a", &release).await;
    node.sync().await;
    for name in node.packs().await.0 {
        node.bucket.delete(&name).await.unwrap();
    }
    node.store.remove(Digest::of(&release[1]));
    node.sync().await;
    assert_eq!(node.progress().damaged_refs, 1);
    let key = key("a");
    let missing_blobs = 1;
    assert_eq!(
        node.findings().await,
        [Finding::Incomplete { key, missing_blobs }]
    );

    put_bytes(&node.store, release[1].clone()).await.unwrap();
    node.sync().await;
    assert_eq!(node.progress().damaged_refs, 0);
    assert!(node.has(&release).await);
}

#[tokio::test]
async fn a_former_leader_cannot_archive_a_ref_whose_packs_were_collected() {
    let mut node = Node::start(0).await;
    node.release("a", &files(1..=3)).await;
    let archive = Arc::clone(&node.archive);
    let config = node.config.clone();
    let mut former = Round::begin(&archive, &config, &mut 0).await.unwrap();
    let refs = vec![(key("a"), node.get("a"))];
    let mut incomplete = Default::default();
    let written = former
        .write_refs(refs, Duration::MAX, &mut incomplete)
        .await
        .unwrap();

    node.pin("a", false).await;
    node.sync().await;
    node.sync().await;
    assert_eq!(node.packs().await.1, 0);
    former
        .commit(&written.refs, true, &mut ArchiveProgress::default())
        .await
        .unwrap_err();
    assert!(!node.is_archived("a"));
}

#[tokio::test]
#[expect(clippy::print_stdout, reason = "the seed is shown if the test fails")]
async fn random_histories_keep_every_archived_ref_and_nothing_else() {
    for seed in 0..4 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut node = Node::start(0).await;
        let mut pinned = std::collections::BTreeMap::new();
        for _ in 0..25 {
            let name = rng.random_range(0..4).to_string();
            if pinned.remove(&name).is_some() {
                node.pin(&name, false).await;
            } else {
                let seeds: BTreeSet<u64> = (0..8).map(|_| rng.random_range(0..30)).collect();
                let mut release = files(seeds);
                release.push(sample(rng.random_range(30..33), 1_200_000));
                node.release(&name, &release).await;
                pinned.insert(name, release);
            }
            node.sync().await;
            // Rewriting packs must not depend on the nodes.
            node.store.clear();
            for (name, release) in &pinned {
                assert!(node.is_archived(name) && node.has(release).await, "{name}");
            }
        }
        assert_eq!(node.findings().await, []);
        for name in pinned.keys() {
            node.pin(name, false).await;
        }
        node.sync().await;
        node.sync().await;
        assert_eq!(node.packs().await, Default::default());
    }
}
