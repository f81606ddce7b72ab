//! Tests of backups, using an in-memory bucket.

use std::{collections::BTreeMap, io::Write, sync::Arc};

use object_store::memory::InMemory;
use weir_core::NodeId;
use weir_metadata::{
    ClusterVersion, RefKind, RefValue, Settings,
    archive::{ArchiveId, BackupId},
    consensus::Consensus,
    testing::{MemoryConsensus, archive_config, commands::set_refs, member, set_archive},
};

use super::{composer::PAGE_REFS, *};
use crate::backup_format::Verified;

const ARCHIVE: ArchiveId = ArchiveId(7);

fn key(number: usize) -> RefKey {
    RefKey::new(RefKind::Blob, "", format!("urn:{number:05}"), Vec::new())
}

/// Creates a cluster with an archive and this many refs.
async fn cluster(refs: usize) -> Arc<MemoryConsensus> {
    let consensus = MemoryConsensus::founded(Settings::default(), vec![(NodeId(1), member(1))]);
    let consensus = consensus.unwrap();
    assert_eq!(consensus.state().borrow().version, ClusterVersion::NEWEST);
    let configure = set_archive(archive_config(ARCHIVE.0));
    consensus.propose(configure).await.unwrap();
    for number in 0..refs {
        let value = RefValue {
            digest: weir_core::Digest::of(&number.to_le_bytes()),
            manifest: None,
            index_only: false,
            expire_at: None,
            pushed_at: 1,
            pushed_by: "ci".into(),
        };
        let keys = vec![key(number)];
        let set = set_refs(keys, value);
        consensus.propose(set).await.unwrap();
    }
    Arc::new(consensus)
}

/// Writes a backup, and returns its name.
async fn write(
    bucket: &Bucket,
    consensus: &Arc<MemoryConsensus>,
    archived: &BTreeMap<RefKey, u64>,
    sequence: u64,
    taken_at: u64,
) -> String {
    let mut composer = Composer::begin(consensus.clone(), taken_at, false).unwrap();
    composer.archived = Some(archived.clone());
    let name = |_: &Contents| Backup::new(BackupId { sequence, token: 1 }, taken_at, false);
    let (draft, backup, _) = compose(composer, &Spool::default(), name).await.unwrap();
    draft.upload(bucket, &backup.name).await.unwrap();
    backup.name
}

async fn newest(bucket: &Bucket) -> (String, Vec<u8>) {
    let name = list(bucket).await.unwrap().remove(0).name;
    let bytes = bucket.get(&name, None).await.unwrap();
    (name, bytes.map_ok(Vec::from).try_concat().await.unwrap())
}

#[tokio::test]
async fn a_backup_has_all_refs_and_only_unchanged_ones_become_archived() {
    for (refs, has_parts) in [(3, false), (3 * PAGE_REFS + 1, true)] {
        let bucket = Bucket::of(Arc::new(InMemory::new()));
        let consensus = cluster(refs).await;
        let revision = |at| consensus.applied_ref(&key(at)).unwrap().unwrap().revision;
        let archived = BTreeMap::from([(key(1), revision(1)), (key(2), revision(2) - 1)]);
        write(&bucket, &consensus, &archived, 1, 100).await;

        let (_, bytes) = newest(&bucket).await;
        assert_eq!(bytes.len() > PART_BYTES, has_parts);
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&zstd::decode_all(&*bytes).unwrap()).unwrap();
        let backup = Verified::read(file).unwrap();
        assert_eq!(backup.summary.count, refs as u64);
        assert_eq!(backup.summary.head.archive.as_ref().unwrap().id, ARCHIVE);
        let rows = backup.refs().unwrap().map(|saved| saved.unwrap().row);
        let archived = rows.filter(|row| row.archive == ARCHIVE.0);
        assert_eq!(Vec::from_iter(archived.map(|row| row.uri)), [key(1).uri]);
    }
}

#[tokio::test]
async fn the_newest_backup_is_verified_and_survives_pruning() {
    let bucket = Bucket::of(Arc::new(InMemory::new()));
    let consensus = cluster(3).await;
    let mut last = String::new();
    for (sequence, taken_at) in [(1, 100), (2, 150), (3, 99)] {
        last = write(&bucket, &consensus, &BTreeMap::new(), sequence, taken_at).await;
    }
    bucket.put("backups/notes.txt", Vec::new()).await.unwrap();
    prune(&bucket, &list(&bucket).await.unwrap(), 200)
        .await
        .unwrap();
    assert_eq!(bucket.list("backups").await.unwrap().len(), 2);
    assert!(summary(&bucket, &last).await.unwrap().is_ok());

    let (name, mut bytes) = newest(&bucket).await;
    assert_eq!(name, last);
    bytes.truncate(bytes.len() / 2);
    bucket.put(&name, vec![bytes.into()]).await.unwrap();
    assert!(summary(&bucket, &name).await.unwrap().is_err());
}
