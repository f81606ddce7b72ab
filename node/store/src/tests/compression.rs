//! Protects: compression changes only the space that blobs take, and needs little extra space to do
//! so.

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::TryStreamExt;
use weir_core::{
    Digest, Error, Keyspace,
    blob::{
        BlobStore, ByteRange, FRAME_BYTES, Frame, Inventory, Lease, Verified, collect, put_blob,
        put_bytes,
    },
    disk::{Disk, read_exact_at},
    testing::{Keep, SimDisk, sample},
};

use super::{LEASE_OVER, compressible, small};
use crate::{
    Capacity, LocalStore, StoreConfig, files, fsck,
    layout::{
        checkpoint,
        segment::{GUARD, version_of},
    },
    segments,
};

const LARGE: usize = (1 << 20) + 9;

fn open(disk: &SimDisk) -> Arc<LocalStore> {
    LocalStore::open(small(), Arc::new(disk.clone())).unwrap()
}

async fn put_all(store: &LocalStore, blobs: &[Bytes]) -> Vec<Digest> {
    let mut digests = Vec::new();
    for bytes in blobs {
        digests.push(put_bytes(store, bytes.clone()).await.unwrap());
    }
    digests
}

async fn read(
    store: &LocalStore,
    digest: Digest,
    offset: u64,
    length: u64,
) -> Result<Bytes, Error> {
    collect(store.get(digest, ByteRange { offset, length }).await?).await
}

/// Returns a blob whose second frame is incompressible.
pub(super) fn mixed(seed: u64, len: usize) -> Bytes {
    let mut bytes = compressible(seed, len).to_vec();
    bytes[FRAME_BYTES..2 * FRAME_BYTES].copy_from_slice(&sample(seed, FRAME_BYTES));
    bytes.into()
}

fn bytes_on(disk: &SimDisk) -> u64 {
    let directories = (0..=255)
        .map(files::directory)
        .chain([segments::DIR.into()]);
    let entries = directories.flat_map(|path| disk.list(&path).unwrap_or_default());
    let blobs = entries.filter(|entry| segments::number_of(&entry.name) != Some(GUARD));
    blobs.map(|entry| entry.len).sum()
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn blobs_shrink_and_keep_their_bytes_leases_and_inventory() {
        let disk = SimDisk::new();
        let store = open(&disk);
        let blobs = [
            compressible(1, 100),
            sample(2, 9_000),
            compressible(3, 9_000),
            mixed(4, 600_000),
            mixed(5, LARGE),
            sample(6, LARGE),
        ];
        let digests = put_all(&store, &blobs).await;
        store.clock.advance(100);
        let lease = Lease {
            pass: 3,
            ..Lease::SHORT
        };
        store.find_missing(&digests[2..5], lease).await.unwrap();
        store.clock.advance(100);
        let state = |store: &LocalStore| {
            let leases: Vec<_> = digests
                .iter()
                .map(|digest| store.index.lease_state(digest))
                .collect();
            (leases, store.summaries().slots)
        };
        let before = state(&store);
        let version = store.version();
        let plain = store.report().bytes;
        assert_eq!(store.compression().backlog_bytes, plain - 100);
        store.compress_now().await.unwrap();
        let stats = store.compression();
        assert!(
            stats.saved_bytes > 700_000 && stats.backlog_bytes == 0,
            "{stats:?}"
        );
        assert_eq!(store.report().bytes + stats.saved_bytes, plain);
        assert_eq!(store.volume.used(), bytes_on(&disk));
        assert!(state(&store) == before && store.version() == version);

        store.close();
        assert!(fsck::check(&disk).unwrap().is_clean());
        let store = open(&disk);
        assert_eq!(store.compression(), stats, "nothing is examined twice");
        assert!(state(&store) == before);
        let batch = store.read_batch(&digests).await;
        let frames_batch = store.read_frames_batch(&digests).await;
        for (index, (digest, bytes)) in digests.iter().zip(&blobs).enumerate() {
            assert!(batch[index].as_ref().unwrap() == bytes);
            let frames = store.get_frames(*digest).await.unwrap();
            let frames: Vec<_> = frames.try_collect().await.unwrap();
            assert!(frames_batch[index].as_ref().unwrap() == &frames);
            let is_zstd = frames
                .iter()
                .map(|frame| matches!(frame, Frame::Zstd { .. }));
            if (3..5).contains(&index) {
                assert_eq!(is_zstd.take(3).collect::<Vec<_>>(), [true, false, true]);
            }
            assert!(Frame::join(*digest, frames).unwrap() == bytes);
            for offset in [0, 50, FRAME_BYTES - 1, 2 * FRAME_BYTES, bytes.len() - 1] {
                for length in [1, 2, FRAME_BYTES + 2] {
                    if offset < bytes.len() {
                        let part = read(&store, *digest, offset as u64, length as u64).await;
                        let end = bytes.len().min(offset + length);
                        assert!(
                            part.unwrap() == bytes[offset..end],
                            "{index} {offset} {length}"
                        );
                    }
                }
            }
        }

        store.close();
        disk.remove(Path::new(checkpoint::PATH)).unwrap();
        assert_eq!(open(&disk).compression().saved_bytes, stats.saved_bytes);
    }

    /// A release without compression accepts checkpoints up to version 6 and segments of version 4.
    #[tokio::test]
    #[ignore = "slow"]
    async fn only_a_store_with_compressed_blobs_has_the_format_guard() {
        let disk = SimDisk::new();
        let store = open(&disk);
        put_all(&store, &[sample(1, 9_000), sample(2, LARGE)]).await;
        store.write_checkpoint();
        let head = checkpoint::Reader::open(&disk).unwrap().unwrap().head;
        assert_eq!(head.version as u32, 5);
        store.compress_now().await.unwrap();
        assert_eq!(store.compression().backlog_bytes, 0);
        assert!(store.segments.get(1).unwrap().is_active());
        assert!(disk.open(&segments::path(GUARD)).is_err());
        let digest = put_bytes(&*store, compressible(3, LARGE)).await.unwrap();
        let from = disk.operations();
        store.compress_now().await.unwrap();
        let mut compressed = 0;
        for at in from..=disk.operations() {
            for keep in [Keep::Nothing, Keep::Sampled(at as u64)] {
                let cut = disk.after_power_cut(at, keep);
                if cut.open(&files::path(&digest)).unwrap().len().unwrap() < digest.size {
                    let guard = cut.open(&segments::path(GUARD)).unwrap();
                    assert_eq!(version_of(&read_exact_at(&*guard, 16, 0).unwrap()), Some(5));
                    compressed += 1;
                }
            }
        }
        assert!(compressed > 0);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_damaged_frame_costs_its_copy_and_gives_no_bytes() {
        for len in [600_000, LARGE] {
            for reader in ["bytes", "frames", "scrub"] {
                let disk = SimDisk::new();
                let store = open(&disk);
                let bytes = compressible(1, len);
                let digest = put_bytes(&*store, bytes.clone()).await.unwrap();
                store.compress_now().await.unwrap();
                let path = match store.index.locate(&digest) {
                    Some(location) => segments::path(location.segment),
                    None => files::path(&digest),
                };
                disk.flip_bits(&path, 1_000, 1).unwrap();
                assert!(!fsck::check(&disk).unwrap().is_clean());
                if len == LARGE {
                    let intact = read(&store, digest, 300_000, 10).await.unwrap();
                    assert!(intact == bytes[300_000..300_010]);
                }
                let outcome = match reader {
                    "bytes" => read(&store, digest, 0, 10).await.map(drop),
                    "frames" => store.get_frames_batch(&[digest]).await.remove(0).map(drop),
                    _ => {
                        store.scrub_now();
                        let mut progress = store.scrub.progress();
                        progress
                            .wait_for(|report| report.passes == 1)
                            .await
                            .unwrap();
                        Err(Error::Corrupt(digest))
                    }
                };
                assert!(matches!(outcome, Err(Error::Corrupt(_))), "{len} {reader}");
                assert_eq!(store.quarantined(), [digest], "{len} {reader}");
                assert_eq!(
                    (store.report().bytes, store.compression().saved_bytes),
                    (0, 0)
                );
            }
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_scrub_accepts_compressed_blobs_and_damaged_plain_ones_are_not_compressed() {
        let disk = SimDisk::new();
        let store = open(&disk);
        let blobs = [(1, 9_000), (2, LARGE), (3, 9_000), (4, LARGE)];
        let digests = put_all(&store, &blobs.map(|(seed, len)| compressible(seed, len))).await;
        for path in [segments::path(1), files::path(&digests[1])] {
            disk.flip_bits(&path, 1_000, 1).unwrap();
        }
        store.compress_now().await.unwrap();
        store.scrub_now();
        let mut progress = store.scrub.progress();
        progress
            .wait_for(|report| report.passes == 1)
            .await
            .unwrap();
        let report = store.scrub_report();
        assert_eq!((report.verified_blobs, report.damaged), (2, 2));
        assert!(!store.index.contains(&digests[0]) && !store.index.contains(&digests[1]));
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_failed_rewrite_leaves_the_plain_blob() {
        for len in [9_000, LARGE] {
            for fault in ["full", "write", "sync"] {
                let disk = SimDisk::new();
                let store = open(&disk);
                let bytes = compressible(1, len);
                let digest = put_bytes(&*store, bytes.clone()).await.unwrap();
                match fault {
                    "full" => disk.set_full(true),
                    "write" => disk.fail_write(1),
                    _ => disk.fail_sync(1),
                }
                assert!(store.compress_now().await.is_err(), "{len} {fault}");
                assert_eq!(store.volume.fenced().is_some(), fault != "full");
                assert_eq!(store.compression().saved_bytes, 0);
                assert!(read(&store, digest, 0, u64::MAX).await.unwrap() == bytes);
                if fault == "full" {
                    assert_eq!(disk.list(Path::new(files::TEMP_DIR)).unwrap(), []);
                    disk.set_full(false);
                    store.compress_now().await.unwrap();
                    assert!(store.compression().saved_bytes > 0);
                }
            }
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_trickle_of_uploads_leaves_few_segments_and_is_seldom_copied() {
        let store = open(&SimDisk::new());
        let mut digests = Vec::new();
        let mut moves = 0;
        for seed in 0..100 {
            let before: Vec<_> = digests
                .iter()
                .map(|digest| store.index.locate(digest))
                .collect();
            digests.push(put_bytes(&*store, compressible(seed, 1_000)).await.unwrap());
            store.clock.advance(20);
            store.compress_now().await.unwrap();
            let moved = digests.iter().zip(before);
            moves += moved
                .filter(|(digest, was)| store.index.locate(digest) != *was)
                .count();
        }
        let segments = store.segments.all().len();
        assert!(segments <= 8, "{segments} segments");
        assert!(moves <= 500, "{moves} moves");
        assert!(store.read_batch(&digests).await.iter().all(Result::is_ok));
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn eviction_takes_old_blobs_first_and_moves_survivors_compressed() {
        let store = open(&SimDisk::new());
        let mut days = Vec::new();
        for day in 0..3 {
            let blobs = [0, 1, 2].map(|seed| compressible(10 * day + seed, 21_000));
            days.push(put_all(&store, &blobs).await);
            store.clock.advance(LEASE_OVER);
        }
        store.compress_now().await.unwrap();
        let survivor = days[0][0];
        assert!(store.touch(&survivor).is_present());
        let before = store.index.extent(&survivor).unwrap();
        store.evict(1);
        let stored = days
            .concat()
            .into_iter()
            .map(|digest| store.index.contains(&digest));
        let evicted: Vec<_> = (0..)
            .zip(stored)
            .filter(|pair| !pair.1)
            .map(|pair| pair.0)
            .collect();
        assert_eq!(evicted, [1, 2]);
        let after = store.index.extent(&survivor).unwrap();
        assert!(after.location != before.location && after.stored_len() == before.stored_len());
        assert!(read(&store, survivor, 0, u64::MAX).await.unwrap() == compressible(0, 21_000));
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_full_store_compresses_before_it_rejects_once_that_is_enabled() {
        for compression in [true, false] {
            let config = StoreConfig {
                capacity: Capacity::Bytes(1 << 20),
                compression,
                ..small()
            };
            let store = LocalStore::open(config, Arc::new(SimDisk::new())).unwrap();
            let fill = async |mut seed| {
                while put_bytes(&*store, compressible(seed, 20_000)).await.is_ok() {
                    seed += 1;
                }
                seed
            };
            let plain = fill(0).await;
            assert_eq!(store.compression().saved_bytes, 0);
            store.enable_compression();
            let all = fill(plain).await;
            assert_eq!(store.report().blobs, all);
            if compression {
                assert!(all > 2 * plain, "{all} after {plain}")
            } else {
                assert_eq!(all, plain)
            }
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_file_waits_until_there_is_space_for_its_compressed_form() {
        let store = open(&SimDisk::new());
        store.maintenance.stop();
        put_bytes(&*store, compressible(1, LARGE)).await.unwrap();
        let volume = &store.volume;
        let free = store.volume.limit() - store.volume.used();
        volume.add(free);
        store.compress_now().await.unwrap();
        assert_eq!(store.compression().backlog_bytes, LARGE as u64);
        volume.free(LARGE as u64 / 2);
        store.compress_now().await.unwrap();
        assert!(store.compression().saved_bytes > LARGE as u64 / 2);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_share_counts_stored_bytes() {
        let store = open(&SimDisk::new());
        for len in [9_000, LARGE] {
            let blob = Verified::of_within(compressible(1, len), Keyspace::of_namespace(7));
            put_blob(&*store, blob).await.unwrap();
        }
        store.compress_now().await.unwrap();
        assert!(store.report().bytes < LARGE as u64 / 2);
        assert_eq!(store.index.counts().bytes_of(7), store.report().bytes);
        store.clock.advance(LEASE_OVER);
        store.evict(u64::MAX);
        assert_eq!(
            (store.index.counts().bytes_of(7), store.volume.used()),
            (0, 0)
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn compression_runs_beside_reads_evictions_and_checkpoints() {
        let disk = SimDisk::new();
        let store = open(&disk);
        let len = |seed| if seed % 50 < 2 { LARGE } else { 9_000 };
        let blobs: Vec<_> = (0..100).map(|seed| compressible(seed, len(seed))).collect();
        let digests = put_all(&store, &blobs).await;
        store.clock.advance(LEASE_OVER);
        let leased: Vec<_> = digests.iter().copied().step_by(2).collect();
        store.find_missing(&leased, Lease::SHORT).await.unwrap();
        let compressing = store.clone();
        let compressing = weir_core::task::spawn(async move { compressing.compress_now().await });
        while !compressing.is_finished() {
            store.evict(1);
            store.write_checkpoint();
            for (digest, read) in leased.iter().zip(store.read_batch(&leased).await) {
                assert!(digest.is_of(&read.unwrap()));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        compressing.await.unwrap().unwrap();
        store.compress_now().await.unwrap();
        assert_eq!(store.quarantined(), []);
        let store = open(&disk.after_power_cut(disk.operations(), Keep::Nothing));
        store.evict(u64::MAX);
        assert!(leased.iter().all(|digest| store.index.contains(digest)));
    }
}
