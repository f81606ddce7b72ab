//! Disks that fail and bits that flip.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, Lease, Put, Verified, collect, put_bytes},
    disk::Disk,
    report::VolumeState,
    testing::{Keep, SimDisk, sample},
};

use super::small;
use crate::{
    LocalStore, OpenError, UnknownFormat, files, fsck,
    layout::{
        checkpoint,
        record::{Header, NewRecord},
    },
    lease_state::LeaseState,
    leases,
    read::large::OpenFile,
    segments,
};

fn open(disk: &SimDisk) -> Result<Arc<LocalStore>, OpenError> {
    LocalStore::open(small(), Arc::new(disk.clone()))
}

async fn read(store: &LocalStore, digest: Digest) -> Result<Bytes, Error> {
    collect(store.get(digest, ByteRange::ALL).await?).await
}

/// Stores some blobs one after another. Returns those that were acknowledged, and the first error.
async fn put_some(store: &LocalStore) -> (Vec<Digest>, Option<Error>) {
    let mut stored = Vec::new();
    for (seed, len) in [
        (1, 50),
        (2, 30_000),
        (3, 40_000),
        (4, (1 << 20) + 9),
        (5, 8),
        (6, 60_000),
    ] {
        match put_bytes(store, sample(seed, len)).await {
            Ok(digest) => stored.push(digest),
            Err(error) => return (stored, Some(error)),
        }
    }
    (stored, None)
}

/// Returns the disk of a closed store that holds some blobs.
async fn filled() -> (SimDisk, Vec<Digest>) {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    let (stored, None) = put_some(&store).await else {
        panic!("a sound disk failed");
    };
    store.close();
    let disk = disk.after_power_cut(disk.operations(), Keep::Nothing);
    (disk, stored)
}

#[tokio::test]
async fn nothing_is_written_after_a_segment_could_not_be_sealed() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    put_bytes(&*store, sample(1, 40_000)).await.unwrap();
    disk.fail_sync(1);
    let stored = put_bytes(&*store, sample(2, 40_000)).await;
    assert!(matches!(stored, Err(Error::Fenced(_))), "{stored:?}");
    assert_eq!(segment_files(&disk).len(), 1);
}

#[tokio::test]
async fn a_full_volume_refuses_and_is_not_fenced() {
    let disk = SimDisk::new();
    disk.set_capacity(1 << 20);
    let store = open(&disk).unwrap();
    let mut rejected = 0;
    for seed in 0..40 {
        match put_bytes(&*store, sample(seed, 50_000)).await {
            Ok(_) => assert_eq!(rejected, 0, "space appeared from nowhere"),
            Err(Error::Exhausted(_)) => rejected += 1,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(
        (20..40).contains(&rejected),
        "{rejected} of 40 were rejected"
    );
    let large = put_bytes(&*store, sample(50, 2 << 20)).await.unwrap_err();
    assert!(matches!(large, Error::Exhausted(_)), "{large}");
    assert_eq!(store.report().volume.state(), VolumeState::Refusing);
    disk.set_capacity(8 << 20);
    put_bytes(&*store, sample(51, 2 << 20)).await.unwrap();
    assert_eq!(store.report().volume.state(), VolumeState::Ok);
}

/// Flips one bit at a time at many offsets of a file, and runs `check` for each.
async fn flip(disk: &SimDisk, path: &Path, mut check: impl AsyncFnMut(SimDisk, u64)) {
    let len = disk.open(path).unwrap().len().unwrap();
    let step = (len / 60).max(1);
    for offset in (0..len.min(200))
        .step_by(7)
        .chain((0..len).step_by(step as usize))
    {
        let damaged = disk.after_power_cut(0, Keep::Nothing);
        damaged.flip_bits(path, offset, 1 << (offset % 8)).unwrap();
        check(damaged, offset).await;
    }
}

/// Checks that every blob is intact, missing or reported as damaged, and that at most `max_lost`
/// are not intact.
async fn check_damaged(disk: SimDisk, stored: &[Digest], max_lost: usize, context: &str) {
    let store = open(&disk).unwrap();
    let mut lost = Vec::new();
    for digest in stored {
        match read(&store, *digest).await {
            Ok(bytes) => assert_eq!(Digest::of(&bytes), *digest, "{context}"),
            Err(Error::Corrupt(_) | Error::NotFound(_)) => lost.push(*digest),
            Err(error) => panic!("{context}: {error}"),
        }
    }
    assert!(lost.len() <= max_lost, "{context}: lost {lost:?}");
    let missing = store.find_missing(stored, Lease::SHORT).await.unwrap();
    assert_eq!(missing.len(), lost.len(), "{context}");
    // The lost blobs can be uploaded again.
    for (seed, len) in [(1, 50), (2, 30_000), (3, 40_000), (5, 8), (6, 60_000)] {
        let digest = put_bytes(&*store, sample(seed, len)).await.unwrap();
        assert!(read(&store, digest).await.is_ok(), "{context}");
    }
}

#[tokio::test]
async fn fsck_finds_every_flipped_bit_and_repair_leaves_a_clean_store() {
    let (disk, stored) = filled().await;
    let sound = fsck::check(&disk).unwrap();
    assert!(sound.is_clean() && sound.checkpoint, "{sound}");
    assert_eq!((sound.small_blobs, sound.large_blobs), (5, 1));
    let large = stored.iter().find(|digest| digest.size > 1 << 20).unwrap();
    let damaged = disk.after_power_cut(0, Keep::Nothing);
    damaged.flip_bits(&files::path(large), 500_000, 1).unwrap();
    damaged
        .flip_bits(&segments::path(1), 16 + 64 + 20, 1)
        .unwrap();
    let before = damaged.operations();
    let found = fsck::check(&damaged).unwrap();
    assert_eq!(damaged.operations(), before, "a check changes nothing");
    assert_eq!((found.small_blobs, found.large_blobs), (4, 0), "{found}");
    assert!(!found.is_clean());
    fsck::repair(&damaged).unwrap();
    let store = open(&damaged).unwrap();
    let missing = store.find_missing(&stored, Lease::SHORT).await.unwrap();
    assert_eq!(missing, [0, 3]);
    put_some(&store).await;
    store.close();
    drop(store);
    let store = open(&damaged).unwrap();
    let missing = Lease::SHORT;
    assert!(
        store
            .find_missing(&stored, missing)
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test]
async fn an_upload_that_is_dropped_leaves_no_file_and_no_space_taken() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    let bytes = sample(1, 3 << 20);
    let used = store.volume.used();
    for chunks in 0..3 {
        let Put::Upload(mut upload) = store.put(Digest::of(&bytes)).await.unwrap() else {
            panic!("present though never stored");
        };
        for chunk in bytes.chunks(1 << 20).take(chunks) {
            upload.write(Bytes::copy_from_slice(chunk)).await.unwrap();
        }
        drop(upload);
    }
    // Temporary files are removed in the background, and only then is their space free.
    while store.volume.used() != used {
        tokio::task::yield_now().await;
    }
    assert_eq!(disk.list(Path::new(files::TEMP_DIR)).unwrap(), []);
}

#[tokio::test]
async fn a_record_forged_inside_a_blob_is_never_believed() {
    // A record with correct checksums but the wrong digest.
    let forged = Digest::of(b"the true bytes");
    let lie = Verified::of(Bytes::from_static(b"something else"));
    let lie = NewRecord::new(lie, 0, LeaseState::default());
    let mut header = lie.header.clone();
    header[24..56].copy_from_slice(&forged.hash);
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[..20]), &header[24..]);
    header[20..24].copy_from_slice(&crc.to_le_bytes());
    let parsed = Header::parse(&header).unwrap().unwrap();
    assert_eq!(parsed.digest, forged);
    let mut body = header;
    body.extend_from_slice(b"something else");
    body.resize(200, 0);

    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    let outer = put_bytes(&*store, body.into()).await.unwrap();
    let after = put_bytes(&*store, sample(1, 500)).await.unwrap();
    drop(store);
    let disk = disk.after_power_cut(disk.operations(), Keep::Nothing);
    disk.flip_bits(&segments::path(1), 16, 1).unwrap();
    let store = open(&disk).unwrap();
    let wanted = [outer, forged, after];
    let missing = store.find_missing(&wanted, Lease::SHORT).await.unwrap();
    assert_eq!(missing, [0, 1]);
}

#[tokio::test]
async fn another_format_is_refused() {
    let (disk, _) = filled().await;
    let path = segments::path(1);
    let file = disk.open(&path).unwrap();
    let mut header = weir_core::disk::read_exact_at(&*file, 12, 0).unwrap();
    header[4] = 9;
    file.write_at(&header, 0).unwrap();
    file.write_at(&crc32c::crc32c(&header).to_le_bytes(), 12)
        .unwrap();
    let is_rejection = |error: OpenError| {
        let unknown = UnknownFormat::Version(9);
        matches!(error, OpenError::Unknown(found) if found == unknown)
    };
    assert!(open(&disk).err().is_some_and(is_rejection));
    assert!(fsck::check(&disk).err().is_some_and(is_rejection));
}

/// Returns a disk with blobs in several segments, but no checkpoint.
async fn without_checkpoint() -> (SimDisk, Vec<Digest>) {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    let mut stored = Vec::new();
    for seed in 0..8 {
        stored.push(put_bytes(&*store, sample(seed, 30_000)).await.unwrap());
    }
    store.close();
    for path in [checkpoint::PATH, leases::marker::PATH] {
        disk.remove(Path::new(path)).unwrap();
    }
    (
        disk.after_power_cut(disk.operations(), Keep::Everything),
        stored,
    )
}

fn segment_files(disk: &SimDisk) -> Vec<std::path::PathBuf> {
    let mut names = disk.list(Path::new(segments::DIR)).unwrap();
    names.sort_by(|a, b| a.name.cmp(&b.name));
    let names = names.iter();
    names
        .map(|entry| Path::new(segments::DIR).join(&entry.name))
        .collect()
}

/// Only the newest segment may end in a torn write. The same in an older segment is damage, which
/// must be reported and left in place.
#[tokio::test]
async fn rot_at_the_end_of_an_older_segment_is_told() {
    let (disk, _) = without_checkpoint().await;
    let files = segment_files(&disk);
    let len = disk.open(&files[0]).unwrap().len().unwrap();
    disk.flip_bits(&files[0], len - 100, 1).unwrap();
    let store = open(&disk).unwrap();
    assert_eq!(store.quarantined().len(), 1);
    assert_eq!(disk.open(&files[0]).unwrap().len().unwrap(), len);
    drop(store);
    let report = fsck::check(&disk).unwrap();
    assert!(!report.is_clean(), "{report}");
}

/// P10: running out of file descriptors is not a fault of the volume. A rename that could not be
/// synced is undone.
#[tokio::test]
async fn a_lack_of_handles_is_told_and_leaves_nothing() {
    for handles in 0..5 {
        let disk = SimDisk::new();
        let store = open(&disk).unwrap();
        let content = sample(1, (1 << 20) + 9);
        disk.set_handles(handles);
        let stored = put_bytes(&*store, content.clone()).await;
        disk.set_handles(u64::MAX);
        match stored {
            // The last round has enough file descriptors.
            Ok(_) => assert_eq!(handles, 4),
            Err(error) => assert!(matches!(error, Error::Io { .. }), "{handles}: {error}"),
        }
        assert_eq!(store.report().volume.state(), VolumeState::Ok);
        if handles < 4 {
            assert_eq!(store.report().blobs, 0);
            assert!(files_of(&disk).is_empty(), "{:?}", files_of(&disk));
        }
        let digest = put_bytes(&*store, content.clone()).await.unwrap();
        assert_eq!(read(&store, digest).await.unwrap(), content);
        let cut = disk.after_power_cut(disk.operations(), Keep::Nothing);
        assert_eq!(read(&open(&cut).unwrap(), digest).await.unwrap(), content);
    }
}

/// Detecting damage reads no more than was requested, however large the file is. An intact copy
/// that arrived in the meantime is left alone.
#[tokio::test]
async fn damage_to_a_large_file_costs_one_read_and_no_other_copy() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    let content = sample(1, 8 << 20);
    let digest = put_bytes(&*store, content.clone()).await.unwrap();
    disk.flip_bits(&files::path(&digest), 5_000, 1).unwrap();
    let stale = OpenFile::open(store.reader.clone(), &digest).unwrap();
    let read_before = disk.bytes_read();
    let error = read(&store, digest).await.unwrap_err();
    assert!(matches!(error, Error::Corrupt(_)), "{error}");
    let bytes = disk.bytes_read() - read_before;
    assert!(bytes < 4 << 20, "{bytes} were read");
    assert!(!store.index.contains(&digest));

    put_bytes(&*store, content.clone()).await.unwrap();
    let error = stale.read(0..1_000).unwrap_err();
    assert!(matches!(error, Error::Corrupt(_)), "{error}");
    assert_eq!(read(&store, digest).await.unwrap(), content);
}

/// The newest damaged files are retained for inspection, and older ones are deleted.
#[tokio::test]
async fn the_newest_damaged_files_are_kept() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    let mut damaged = Vec::new();
    for seed in 0..7 {
        let digest = put_bytes(&*store, sample(seed, 2 << 20)).await.unwrap();
        disk.flip_bits(&files::path(&digest), 5_000, 1).unwrap();
        assert!(read(&store, digest).await.is_err());
        damaged.push(digest.hash_hex());
    }
    let kept = disk.list(Path::new(files::QUARANTINE_DIR)).unwrap();
    assert_eq!(kept.len(), files::QUARANTINED_MAX);
    for hash in &damaged[7 - kept.len()..] {
        assert!(kept.iter().any(|entry| entry.name.contains(hash)));
    }
    assert_eq!(store.quarantined().len(), 7);
}

/// Returns the files of large blobs and of uploads.
fn files_of(disk: &SimDisk) -> Vec<String> {
    let mut found = Vec::new();
    for first in 0..=u8::MAX {
        let listed = disk.list(&files::directory(first)).unwrap_or_default();
        found.extend(listed.into_iter().map(|entry| entry.name));
    }
    let uploads = disk.list(Path::new(files::TEMP_DIR)).unwrap();
    found.extend(uploads.into_iter().map(|entry| entry.name));
    found
}

mod slow {
    use super::*;

    /// Large uploads are synced while they are received. The kernel reports a sync error only once,
    /// so the final sync may succeed after an earlier one failed.
    #[tokio::test]
    #[ignore = "slow"]
    async fn a_failed_sync_within_an_upload_fails_it() {
        for nth in 1..=3 {
            let disk = SimDisk::new();
            let store = open(&disk).unwrap();
            disk.fail_sync(nth);
            let bytes = sample(nth, 20 << 20);
            let digest = Digest::of(&bytes);
            let error = put_bytes(&*store, bytes).await.unwrap_err();
            assert!(matches!(error, Error::Fenced(_)), "{nth}: {error}");
            let found = read(&store, digest).await;
            assert!(matches!(found, Err(Error::NotFound(_))), "{nth}: {found:?}");
        }
    }
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn the_first_failure_fences_the_volume_and_loses_nothing() {
        for of_sync in [false, true] {
            let mut nth = 0;
            loop {
                nth += 1;
                let disk = SimDisk::new();
                let store = open(&disk).unwrap();
                if of_sync {
                    disk.fail_sync(nth)
                } else {
                    disk.fail_write(nth)
                }
                let (stored, error) = put_some(&store).await;
                let Some(error) = error else { break };
                let context = format!("{} {nth}", if of_sync { "sync" } else { "write" });
                assert!(matches!(error, Error::Fenced(_)), "{context}: {error}");
                let later = put_bytes(&*store, sample(77, 10)).await.unwrap_err();
                assert!(matches!(later, Error::Fenced(_)), "{context}: {later}");
                let large = store.put(Digest::of(&sample(78, 2 << 20))).await;
                assert!(matches!(large.err(), Some(Error::Fenced(_))), "{context}");
                assert_eq!(store.report().volume.state(), VolumeState::Fenced);
                for digest in &stored {
                    assert!(read(&store, *digest).await.is_ok(), "{context}");
                }
                store.close();
                let cut = disk.after_power_cut(disk.operations(), Keep::Nothing);
                let store = open(&cut).unwrap();
                for digest in &stored {
                    let bytes = read(&store, *digest).await.unwrap();
                    assert_eq!(Digest::of(&bytes), *digest, "{context}");
                }
                assert_eq!(store.report().volume.state(), VolumeState::Ok);
            }
            assert!(nth > 8, "only {nth} operations were tried");
        }
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn flipped_bits_cost_a_blob_and_never_give_wrong_bytes() {
        let (disk, stored) = filled().await;
        let mut paths = vec![Path::new(checkpoint::PATH).to_owned()];
        for entry in disk.list(Path::new(segments::DIR)).unwrap() {
            paths.push(Path::new(segments::DIR).join(entry.name));
        }
        let large = stored.iter().find(|digest| digest.size > 1 << 20).unwrap();
        paths.push(files::path(large));
        assert!(paths.len() >= 4, "{paths:?}");
        for path in &paths {
            let max_lost = usize::from(path != Path::new(checkpoint::PATH));
            flip(&disk, path, async |damaged, offset| {
                let context = format!("{} offset {offset}", path.display());
                check_damaged(damaged.clone(), &stored, max_lost, &context).await;
                // The same without the checkpoint: the scan finds the damage.
                let _ = damaged.remove(Path::new(checkpoint::PATH));
                check_damaged(damaged, &stored, max_lost, &format!("{context}, scan")).await;
            })
            .await;
        }
    }

    /// A disk that is temporarily unreadable must not lose its data: opening the store may neither
    /// truncate nor remove what it cannot read.
    #[tokio::test]
    #[ignore = "long"]
    async fn what_cannot_be_read_at_start_is_left_where_it_is() {
        let (disk, stored) = without_checkpoint().await;
        let files = segment_files(&disk);
        assert!(files.len() > 2, "{files:?}");
        for file in &files {
            for offset in [0, 100, 40_000] {
                let disk = disk.after_power_cut(0, Keep::Everything);
                disk.fail_reads(file, offset).unwrap();
                // Opening may fail, or succeed without the unreadable blobs.
                if let Ok(store) = open(&disk) {
                    store.close();
                }
                disk.fail_reads(file, u64::MAX).unwrap();
                for path in [checkpoint::PATH, leases::marker::PATH] {
                    // Remove the checkpoint, which would omit the blobs that could not be read.
                    let _ = disk.remove(Path::new(path));
                }
                let store = open(&disk).unwrap();
                let missing = store.find_missing(&stored, Lease::SHORT).await.unwrap();
                assert!(
                    missing.is_empty(),
                    "{} from {offset}: {missing:?}",
                    file.display()
                );
            }
        }
    }
}
