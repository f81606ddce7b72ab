//! Protects: after an erasure, no file of the store contains a purged blob, wherever it was stored.
//! Its neighbours survive, even with a power cut at any point, and nothing stores it again.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::{BufMut, Bytes};
use prost::Message;
use weir_core::{
    BlobHash, Digest, DigestFunction, Error, Keyspace,
    blob::{BlobStore, ByteRange, Held, Inventory, Put, Verified, collect, put_blob, put_bytes},
    disk::{Disk, read_exact_at},
    testing::{Keep, SimDisk, sample},
};
use weir_proto::cluster::{ActionRecord, Value};

use super::{compressible, small};
use crate::{Capacity, LocalStore, StoreConfig, files, fsck, segments};

const LARGE: usize = (1 << 20) + 9;

fn open(disk: &SimDisk) -> Arc<LocalStore> {
    LocalStore::open(small(), Arc::new(disk.clone())).unwrap()
}

fn purges_of(secrets: &[&Bytes]) -> BTreeSet<[u8; 32]> {
    let hashes = |secret: &&Bytes| DigestFunction::ALL.map(|function| function.hash(secret));
    secrets.iter().flat_map(hashes).collect()
}

async fn purge(store: &LocalStore, secrets: &[&Bytes]) {
    store.set_purges(purges_of(secrets));
    store.erase_purged().await.unwrap();
}

/// Returns the files that contain the beginning of `secret`.
fn files_with(disk: &SimDisk, secret: &[u8]) -> Vec<PathBuf> {
    let named = [
        "",
        "leases",
        segments::DIR,
        files::TEMP_DIR,
        files::QUARANTINE_DIR,
    ];
    let directories = named
        .map(PathBuf::from)
        .into_iter()
        .chain((0..=255).map(files::directory));
    let mut found = Vec::new();
    for directory in directories {
        for entry in disk.list(&directory).unwrap_or_default() {
            let path = directory.join(entry.name);
            let bytes = read_exact_at(&*disk.open(&path).unwrap(), entry.len as usize, 0).unwrap();
            if bytes.windows(32).any(|window| window == &secret[..32]) {
                found.push(path);
            }
        }
    }
    found
}

/// Asserts that no file would contain `secret` after a power cut now.
#[track_caller]
fn assert_erased(disk: &SimDisk, secret: &[u8]) {
    for keep in [Keep::Nothing, Keep::Everything] {
        let cut = disk.after_power_cut(disk.operations(), keep);
        assert_eq!(files_with(&cut, secret), [] as [PathBuf; 0], "{keep:?}");
    }
}

async fn neighbours(store: &LocalStore, seeds: std::ops::Range<u64>) -> Vec<Digest> {
    let mut digests = Vec::new();
    for seed in seeds {
        digests.push(put_bytes(store, sample(seed, 9_000)).await.unwrap());
    }
    digests
}

async fn are_readable(store: &LocalStore, digests: &[Digest]) -> bool {
    store.get_batch(digests).await.iter().all(Result::is_ok)
}

async fn listed(store: &LocalStore, digest: Digest) -> Held {
    let held = store.list(&[digest.slot()]).await.unwrap();
    held.into_iter().find(|held| held.digest == digest).unwrap()
}

/// Returns a key-value cache record that contains its value inline.
fn value_record(version: u32, content: &Bytes) -> Verified {
    let record = ActionRecord {
        action: BlobHash::from(Digest::of(b"key")).pack().to_vec().into(),
        value: Some(Value {
            content: content.clone(),
            ..Value::default()
        }),
        ..ActionRecord::default()
    };
    let mut bytes = vec![7; 16];
    bytes.put_u32(version);
    bytes.extend(record.encode_to_vec());
    Verified::of_within(bytes.into(), Keyspace::SHARED.results())
}

#[tokio::test]
async fn a_blob_is_erased_in_every_keyspace_and_is_not_stored_again() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let short = sample(1, 500);
    let long = sample(2, LARGE);
    let blake3 = Keyspace::of_namespace(9).hashed_by(DigestFunction::Blake3);
    let mut kept = Vec::new();
    let mut copies = Vec::new();
    for (seed, space) in (1..).zip([Keyspace::SHARED, Keyspace::of_namespace(7), blake3]) {
        kept.extend(neighbours(&store, 100 * seed..100 * seed + 8).await);
        for secret in [&short, &long] {
            let blob = Verified::of_within(secret.clone(), space);
            put_blob(&*store, blob.clone()).await.unwrap();
            copies.push((listed(&store, blob.digest()).await, blob));
        }
    }
    assert_eq!(files_with(&disk, &short).len(), 3);
    assert!(store.set_purges(purges_of(&[&short, &long])));
    assert_eq!(
        store.report().blobs,
        kept.len() as u64,
        "hidden before erasure"
    );
    store.erase_purged().await.unwrap();
    for (held, blob) in copies {
        assert!(store.declines(&held));
        put_blob(&*store, blob.clone()).await.unwrap();
        assert!(store.adopt_batch(vec![(blob, held)]).await[0].is_ok());
        let read = store.get(held.digest, ByteRange::ALL).await;
        assert!(matches!(read, Err(Error::NotFound(_))));
    }
    assert_erased(&disk, &short);
    assert_erased(&disk, &long);
    assert!(are_readable(&store, &kept).await);
    assert_eq!(store.scrub_report().damaged, 0);
    let used = store.report().volume.used_bytes;
    assert!(used < LARGE as u64, "{used} bytes count as used");
    store.close();
    assert!(fsck::check(&disk).unwrap().is_clean());
}

#[tokio::test]
async fn copies_that_the_index_does_not_know_are_erased() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let dropped = sample(1, 500);
    let damaged = sample(2, 500);
    let long = sample(3, LARGE);
    let digest = put_bytes(&*store, damaged.clone()).await.unwrap();
    let mut kept = neighbours(&store, 100..108).await;
    // Damage the first record's header, so that a scan cannot tell which blob the following bytes
    // belong to.
    disk.flip_bits(
        &segments::path(1),
        crate::layout::segment::SEGMENT_HEADER + 30,
        1,
    )
    .unwrap();
    assert!(!are_readable(&store, &[digest]).await);

    let digest = put_bytes(&*store, dropped.clone()).await.unwrap();
    kept.extend(neighbours(&store, 200..208).await);
    let held = listed(&store, digest).await;
    assert_eq!(store.drop_copies(&[held]).await.unwrap(), 1);

    let digest = put_bytes(&*store, long.clone()).await.unwrap();
    disk.flip_bits(&files::path(&digest), 1_000, 1).unwrap();
    assert!(!are_readable(&store, &[digest]).await);
    assert!(files_with(&disk, &long)[0].starts_with(files::QUARANTINE_DIR));

    let secrets = [&dropped, &damaged, &long];
    assert!(
        secrets
            .iter()
            .all(|secret| files_with(&disk, secret).len() == 1)
    );
    purge(&store, &secrets).await;
    secrets
        .iter()
        .for_each(|secret| assert_erased(&disk, secret));
    assert!(are_readable(&store, &kept).await);
}

#[tokio::test]
async fn records_with_the_blob_inside_are_erased() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let secret = sample(1, 500);
    let dead = put_blob(&*store, value_record(1, &secret)).await.unwrap();
    let mut kept = neighbours(&store, 100..108).await;
    let live = put_blob(&*store, value_record(2, &secret)).await.unwrap();
    kept.push(
        put_blob(&*store, value_record(3, &sample(2, 500)))
            .await
            .unwrap(),
    );
    let held = listed(&store, dead).await;
    assert_eq!(store.drop_copies(&[held]).await.unwrap(), 1);
    assert_eq!(files_with(&disk, &secret).len(), 2);
    purge(&store, &[&secret]).await;
    put_blob(&*store, value_record(4, &secret)).await.unwrap();
    assert_erased(&disk, &secret);
    assert!(!store.index.contains(&live));
    assert!(are_readable(&store, &kept).await);
}

#[tokio::test]
async fn segments_without_the_blob_are_not_rewritten() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let kept = neighbours(&store, 100..120).await;
    let locations = || Vec::from_iter(kept.iter().map(|digest| store.index.locate(digest)));
    let before = locations();
    purge(&store, &[&sample(1, 500)]).await;
    assert_eq!(locations(), before);
}

#[tokio::test]
async fn an_upload_under_way_is_erased_and_never_published_in_part() {
    for is_lifted in [false, true] {
        let disk = SimDisk::new();
        let store = open(&disk);
        let secret = sample(1, 2 << 20);
        let digest = Digest::of(&secret);
        let Put::Upload(mut upload) = store.put(digest).await.unwrap() else {
            panic!("the store is empty");
        };
        // The second write begins when the first has ended.
        upload.write(secret.slice(..1 << 20)).await.unwrap();
        upload.write(secret.slice(1 << 20..)).await.unwrap();
        assert!(files_with(&disk, &secret)[0].starts_with(files::TEMP_DIR));
        purge(&store, &[&secret]).await;
        assert_eq!(disk.list(Path::new(files::TEMP_DIR)).unwrap(), []);
        if is_lifted {
            store.set_purges(BTreeSet::new());
        }
        assert_eq!(upload.commit().await.is_err(), is_lifted);
        assert!(!store.index.contains(&digest));
        assert_erased(&disk, &secret);

        store.set_purges(BTreeSet::new());
        put_bytes(&*store, secret.clone()).await.unwrap();
        let read = store.get(digest, ByteRange::ALL).await.unwrap();
        assert!(collect(read).await.unwrap() == secret);
    }
}

#[tokio::test]
async fn a_full_store_erases_and_a_full_disk_loses_nothing() {
    let disk = SimDisk::new();
    let config = StoreConfig {
        capacity: Capacity::Bytes(1 << 20),
        ..small()
    };
    let store = LocalStore::open(config, Arc::new(disk.clone())).unwrap();
    let secret = sample(1, 500);
    put_bytes(&*store, secret.clone()).await.unwrap();
    let mut kept = Vec::new();
    while let Ok(digest) = put_bytes(&*store, sample(100 + kept.len() as u64, 9_000)).await {
        kept.push(digest);
    }
    assert!(kept.len() > 50);
    store.set_purges(purges_of(&[&secret]));
    disk.set_full(true);
    let erased = store.erase_purged().await;
    assert!(matches!(erased, Err(Error::Exhausted(_))), "{erased:?}");
    disk.set_full(false);
    store.erase_purged().await.unwrap();
    assert_erased(&disk, &secret);
    assert!(are_readable(&store, &kept).await);
}

#[tokio::test]
async fn compressed_blobs_are_erased_also_if_forgotten_or_inlined() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let secrets = [(1, 9_000), (2, 9_000), (3, 9_000), (4, LARGE)];
    let [live, forgotten, inlined, large] = secrets.map(|(seed, len)| compressible(seed, len));
    let mut erased = Vec::new();
    let mut kept = Vec::new();
    for (seed, blob) in (10..).zip([
        Verified::of(live.clone()),
        Verified::of(forgotten.clone()),
        value_record(1, &inlined),
        Verified::of(large.clone()),
    ]) {
        // Put each blob in its own segment, which is too long to be merged into another.
        kept.push(
            put_bytes(&*store, compressible(seed, 52_000))
                .await
                .unwrap(),
        );
        erased.push(put_blob(&*store, blob).await.unwrap());
    }
    store.compress_now().await.unwrap();
    // The disk holds these blobs as compressed frames, so search for those.
    let mut traces = Vec::new();
    for frames in store.read_frames_batch(&erased).await {
        let frame = frames.unwrap().remove(0);
        assert!(frame.encoded().len() < frame.plain_len());
        traces.push(frame.encoded().slice(100..132));
        assert_eq!(files_with(&disk, &traces[traces.len() - 1]).len(), 1);
    }
    let dropped = store.drop_copies(&[listed(&store, erased[1]).await]).await;
    assert_eq!(dropped.unwrap(), 1);
    purge(&store, &[&live, &forgotten, &inlined, &large]).await;
    for trace in traces {
        assert_erased(&disk, &trace);
    }
    assert!(are_readable(&store, &kept).await);
    assert!(store.report().blobs == 4 && store.report().bytes < 2 * 52_000);
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn an_erasure_survives_a_power_cut_anywhere() {
        let disk = SimDisk::new();
        let store = open(&disk);
        let secret = sample(1, 500);
        let mut kept = neighbours(&store, 100..103).await;
        let digest = put_bytes(&*store, secret.clone()).await.unwrap();
        store.write_checkpoint();
        kept.extend(neighbours(&store, 103..106).await);
        let from = disk.operations();
        purge(&store, &[&secret]).await;
        drop(store);
        assert!(disk.operations() > from + 8);
        for at in from..=disk.operations() {
            for keep in [Keep::Nothing, Keep::Everything, Keep::Sampled(at as u64)] {
                let context = format!("cut after {at} operations, {keep:?}");
                let cut = disk.after_power_cut(at, keep);
                assert!(fsck::check(&cut).unwrap().is_clean(), "{context}");
                let store = open(&cut);
                purge(&store, &[&secret]).await;
                assert!(!store.index.contains(&digest), "{context}");
                assert!(files_with(&cut, &secret).is_empty(), "{context}");
                assert!(are_readable(&store, &kept).await, "{context}");
                assert_eq!(store.scrub_report().damaged, 0, "{context}");
                store.close();
                assert!(fsck::check(&cut).unwrap().is_clean(), "{context}");
            }
        }
    }
}
