//! Protects: running out of file descriptors fails one request, but never affects the volume or a
//! stored blob, and the store itself needs only a bounded number of them.

use std::{fs, path::Path, sync::Arc};

use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, Lease, put_bytes},
    disk::open_files::OpenFiles,
    report::VolumeState,
    testing::{Keep, SimDisk, sample},
};

use super::{LEASE_OVER, real_disk, small};
use crate::LocalStore;

/// Returns a file descriptor budget for four segments and eight large blobs.
fn few() -> OpenFiles {
    OpenFiles::of(32)
}

fn open(disk: &SimDisk) -> Arc<LocalStore> {
    LocalStore::open_within(small(), Arc::new(disk.clone()), few(), true).unwrap()
}

/// Stores blobs that each fill a segment.
async fn fill(store: &LocalStore, seeds: std::ops::Range<u64>) -> Vec<Digest> {
    let mut stored = Vec::new();
    for seed in seeds {
        stored.push(put_bytes(store, sample(seed, 40_000)).await.unwrap());
    }
    stored
}

async fn check_readable(store: &LocalStore, digests: &[Digest]) {
    for (digest, read) in digests.iter().zip(store.get_batch(digests).await) {
        assert_eq!(Digest::of(&read.unwrap()), *digest);
    }
}

fn open_below(dir: &Path) -> usize {
    let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let targets = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
    targets.filter(|target| target.starts_with(dir)).count()
}

#[tokio::test]
async fn a_store_keeps_a_bounded_number_of_segments_open() {
    let dir = tempfile::tempdir().unwrap();
    let segments = dir.path().canonicalize().unwrap().join("segments");
    let mut stored = Vec::new();
    for round in 0..2 {
        let store = LocalStore::open_within(small(), real_disk(&dir), few(), true).unwrap();
        stored.extend(fill(&store, round * 20..round * 20 + 20).await);
        check_readable(&store, &stored).await;
        // The active segment may be open in addition.
        let open = open_below(&segments);
        assert!((1..=few().segments + 1).contains(&open), "{open}");
        store.close();
    }
}

#[tokio::test]
async fn transfers_of_large_blobs_keep_to_their_share_of_descriptors() {
    let store = open(&SimDisk::new());
    let digest = put_bytes(&*store, sample(1, (1 << 20) + 1)).await.unwrap();
    let mut streams = Vec::new();
    for _ in 0..few().large_blobs {
        streams.push(store.get(digest, ByteRange::ALL).await.unwrap());
    }
    let read = store.get(digest, ByteRange::ALL).await.map(drop);
    let written = put_bytes(&*store, sample(2, (1 << 20) + 1)).await.map(drop);
    for rejected in [read, written] {
        assert!(matches!(rejected, Err(Error::Io { .. })), "{rejected:?}");
    }
    streams.pop();
    check_readable(&store, &[digest]).await;
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn running_out_of_descriptors_at_any_open_costs_neither_volume_nor_blob() {
        for handles in 0..24 {
            let disk = SimDisk::new();
            let store = open(&disk);
            let mut stored = fill(&store, 0..8).await;
            store.clock.advance(LEASE_OVER);
            let leased = store.find_missing(&stored, Lease::SHORT).await;
            assert!(leased.unwrap().is_empty());

            disk.set_handles(handles);
            for (seed, len) in [(10, 40_000), (11, (1 << 20) + 1), (12, 40_000)] {
                stored.extend(put_bytes(&*store, sample(seed, len)).await);
            }
            store.write_checkpoint();
            for error in store
                .get_batch(&stored)
                .await
                .into_iter()
                .filter_map(Result::err)
            {
                assert!(matches!(error, Error::Io { .. }), "{handles}: {error}");
            }
            disk.set_handles(u64::MAX);

            let report = store.report();
            assert_eq!(
                report.volume.state(),
                VolumeState::Ok,
                "{handles}: {}",
                report.volume.why
            );
            assert_eq!(store.quarantined(), [], "{handles}");
            stored.extend(fill(&store, 20..22).await);
            check_readable(&store, &stored).await;
            let cut = disk.after_power_cut(disk.operations(), Keep::Nothing);
            check_readable(&open(&cut), &stored).await;
        }
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn a_start_without_descriptors_quarantines_nothing() {
        let disk = SimDisk::new();
        let stored = put_bytes(&*open(&disk), sample(1, (1 << 20) + 1)).await;
        let stored = [stored.unwrap()];
        for handles in 0.. {
            let cut = disk.after_power_cut(disk.operations(), Keep::Nothing);
            cut.set_handles(handles);
            let opened = LocalStore::open(small(), Arc::new(cut.clone()));
            cut.set_handles(u64::MAX);
            let has_opened = opened.is_ok();
            check_readable(&opened.unwrap_or_else(|_| open(&cut)), &stored).await;
            if has_opened {
                break;
            }
        }
    }
}
