//! Protects: later history and damage cause no avoidable loss, and that a purge leaves no piece of
//! the blob behind.

use weir_metadata::{ClusterVersion, testing::commands::pin_refs};

use super::*;

impl Node {
    pub(super) async fn object(&self, name: &str) -> Vec<u8> {
        let bytes = self.bucket.get(name, None).await.unwrap();
        bytes.map_ok(Vec::from).try_concat().await.unwrap()
    }

    /// Returns the name of the pack that contains these bytes, and their offset.
    async fn find(&self, bytes: &[u8]) -> Option<(String, usize)> {
        for name in self.packs().await.0 {
            let pack = self.object(&name).await;
            if let Some(at) = pack.windows(32).position(|pair| pair == &bytes[..32]) {
                return Some((name, at));
            }
        }
        None
    }

    /// Modifies the pack that contains a file.
    async fn damage(&self, file: &[u8], change: impl FnOnce(&mut Vec<u8>, usize)) {
        let (name, at) = self.find(file).await.unwrap();
        let mut pack = self.object(&name).await;
        change(&mut pack, at);
        self.bucket.put(&name, vec![pack.into()]).await.unwrap();
    }

    async fn purge_large(&mut self, blob: &[u8]) {
        self.agree(Command::BeginChunkSearch).await;
        let search = self.archive.state().blob_purges.chunk_search().unwrap();
        let blobs = vec![[ContentHash(Digest::of(blob).hash)].into()];
        let list = None;
        let at = 1;
        let proof = None;
        self.agree(Command::PurgeChunkedBlobs {
            search,
            blobs,
            list,
            at,
            proof,
        })
        .await;
        self.archiver.step().await.unwrap();
    }

    async fn step(&self, step: ArchiveStep) {
        self.agree(Command::ChangeArchive { step }).await;
    }

    fn damaged(&self) -> Vec<String> {
        let state = self.archive.state();
        state
            .retention
            .damaged
            .refs
            .keys()
            .map(|key| key.uri.clone())
            .collect()
    }
}

#[tokio::test]
async fn later_history_stops_all_changes_until_it_is_merged_or_discarded() {
    for merges in [true, false] {
        let mut original = Node::start(0).await;
        let release = files(1..=2);
        original.release("later", &release).await;
        original.sync().await;
        let mut snapshot = Node::on(original.bucket.clone(), 0).await;
        snapshot.release("own", &files([3])).await;
        let before = snapshot.bucket.list("").await.unwrap();
        for _ in 0..2 {
            let error = snapshot.archiver.step().await.unwrap_err().to_string();
            assert!(error.contains("later history"), "{error}");
        }
        assert_eq!(snapshot.bucket.list("").await.unwrap(), before);

        if merges {
            snapshot.release("later", &release).await
        } else {
            snapshot.step(ArchiveStep::Settle { sequence: 1 }).await
        }
        for _ in 0..3 {
            snapshot.sync().await;
        }
        assert!(snapshot.is_archived("own"));
        assert_eq!(snapshot.has(&release).await, merges);
        original.step(ArchiveStep::Request).await;
        assert!(
            original.archiver.step().await.is_err(),
            "now it is behind itself"
        );
    }
}

#[tokio::test]
async fn a_restore_is_no_longer_advised_when_the_later_backup_has_been_damaged() {
    let mut original = Node::start(0).await;
    original.release("later", &files([1])).await;
    original.sync().await;
    let mut snapshot = Node::on(original.bucket.clone(), 0).await;
    snapshot.release("own", &files([2])).await;
    let error = snapshot.archiver.step().await.unwrap_err().to_string();
    assert!(error.contains("weir restore"), "{error}");

    for backup in snapshot.bucket.list("backups").await.unwrap() {
        let mut bytes = snapshot.object(&backup.name).await;
        bytes.truncate(bytes.len() / 2);
        let overwritten = snapshot.bucket.put(&backup.name, vec![bytes.into()]);
        overwritten.await.unwrap();
    }
    let error = snapshot.archiver.step().await.unwrap_err().to_string();
    assert!(error.contains("in damaged backups"), "{error}");
}

#[tokio::test]
async fn of_two_clusters_that_claim_an_archive_at_once_one_fails() {
    let node = Node::start(0).await;
    let found = Marker::read(&node.bucket).await.unwrap();
    let claim = async |cluster| {
        let state = ClusterState {
            cluster: Some(weir_core::ClusterId(cluster)),
            version: ClusterVersion::NEWEST,
            ..ClusterState::default()
        };
        Marker::claim(&node.bucket, found.as_ref(), node.config.id, &state).await
    };
    claim(2).await.unwrap();
    assert!(
        claim(3)
            .await
            .unwrap_err()
            .to_string()
            .contains("another cluster")
    );
}

#[tokio::test]
async fn a_truncated_pack_costs_only_the_ref_whose_bytes_are_cut_off() {
    let mut node = Node::start(0).await;
    let all = files(1..=3);
    for (name, file) in ["a", "b", "c"].into_iter().zip(all.chunks(1)) {
        node.release(name, file).await;
    }
    node.sync().await;
    node.store.clear();
    node.damage(&all[0], |pack, _| _ = pack.pop()).await;
    for _ in 0..3 {
        assert!(node.has(&all[..2]).await);
        node.sync().await;
    }
    assert_eq!(node.damaged(), ["c"]);
}

#[tokio::test]
async fn a_new_ref_does_not_rely_on_a_damaged_copy_of_a_shared_file() {
    let mut node = Node::start(0).await;
    let all = files(1..=3);
    node.release("old", &all[..2]).await;
    node.sync().await;
    node.damage(&all[1], |pack, at| pack[at + 100] ^= 1).await;
    node.release("new", &all[1..]).await;
    node.sync().await;
    node.store.clear();
    assert!(node.is_archived("new") && node.has(&all).await);
}

#[tokio::test]
async fn the_scrub_reads_what_was_not_verified_recently_and_has_damage_healed() {
    let mut node = Node::start(0).await;
    let release = files(1..=3);
    node.release("a", &release).await;
    node.sync().await;
    assert!(
        !node.archive.scrub_next().await.unwrap(),
        "it was read back just now"
    );
    node.damage(&release[1], |pack, at| pack[at + 100] ^= 1)
        .await;
    node.archive.reader.refresh().await.unwrap();
    assert!(node.archive.scrub_next().await.unwrap());
    node.archiver.step().await.unwrap();
    node.store.clear();
    assert!(node.has(&release).await);
    assert_eq!(node.findings().await, []);
}

#[tokio::test]
async fn a_purge_erases_pieces_without_a_list_and_spares_a_release_in_its_grace_period() {
    let mut node = Node::start(3_600).await;
    let unpinned = files(1..=2);
    let secret = sample(9, 3 << 20);
    node.release("1-unpinned", &unpinned).await;
    node.release("2-leak", std::slice::from_ref(&secret)).await;
    node.sync().await;
    node.pin("1-unpinned", false).await;
    node.pin("2-leak", false).await;
    node.sync().await;
    let catalog = node.archive.reader.refresh().await.unwrap();
    for with_list in catalog.index.packs_of(Digest::of(&secret)) {
        node.bucket.delete(&with_list.name()).await.unwrap();
    }
    node.store.clear();
    assert!(node.find(&secret).await.is_some());

    node.purge_large(&secret).await;
    assert_eq!(node.progress().erased_purge, 1);
    assert!(node.packs().await.1 < 300_000 && node.has(&unpinned).await);
}

#[tokio::test]
async fn a_purge_stays_pending_while_a_pack_without_a_table_may_hold_its_blob() {
    let mut node = Node::start(3_600).await;
    let secret = sample(9, 100_000);
    node.release("leak", std::slice::from_ref(&secret)).await;
    node.sync().await;
    node.damage(&secret, |pack, _| {
        pack[20] ^= 1;
        // Change the pack's size, so that its table is read again.
        pack.push(0);
    })
    .await;
    node.store.clear();
    node.purge_large(&secret).await;
    let progress = node.progress();
    assert_eq!(progress.erased_purge, 0);
    assert!(progress.remains_of(1).unwrap().contains("damaged table"));
}

#[tokio::test]
async fn a_new_pin_on_an_archived_ref_reaches_a_backup_and_an_idle_cluster_writes_none() {
    let mut node = Node::start(3_600).await;
    node.release("a", &files([1])).await;
    node.sync().await;
    let count = async |node: &Node| backups::list(&node.bucket).await.unwrap().len();
    let before = count(&node).await;
    node.pin("a", true).await;
    node.archiver.step().await.unwrap();
    assert_eq!(count(&node).await, before, "the pin is the same");

    let pin = Some(Pin {
        until: Some(u64::MAX - 1),
        note: String::new(),
    });
    let refs = vec![(key("a"), node.get("a").revision)];
    node.agree(pin_refs(refs, pin)).await;
    node.archiver.step().await.unwrap();
    assert_eq!(count(&node).await, before + 1);
}

#[tokio::test]
async fn a_release_with_a_lost_manifest_keeps_all_packs_but_delays_no_purge() {
    let mut node = Node::start(0).await;
    let release = files(1..=14);
    let secret = files([20]);
    node.release("a", &release).await;
    node.release("leak", &secret).await;
    node.sync().await;
    let catalog = node.archive.reader.refresh().await.unwrap();
    let manifest = node.get("a").value.manifest.unwrap();
    let lost = catalog.index.packs_of(manifest).next().unwrap().name();
    let content = node.object(&lost).await;
    node.bucket.delete(&lost).await.unwrap();
    node.store.clear();

    assert!(node.find(&secret[0]).await.is_some());
    let hashes = [ContentHash(Digest::of(&secret[0]).hash)].into();
    node.agree(Command::PurgeBlob { hashes, at: 1 }).await;
    for _ in 0..3 {
        node.sync().await;
    }
    assert_eq!(
        (node.progress().erased_purge, node.find(&secret[0]).await),
        (1, None)
    );
    assert!(
        node.progress()
            .undeleted
            .unwrap()
            .starts_with("a is damaged")
    );
    node.bucket.put(&lost, vec![content.into()]).await.unwrap();
    assert!(node.has(&release).await);

    node.bucket.delete(&lost).await.unwrap();
    for name in ["a", "leak"] {
        node.pin(name, false).await;
        node.sync().await;
    }
    node.sync().await;
    assert_eq!(node.packs().await, Default::default());
}
