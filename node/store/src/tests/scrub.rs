//! Scrubbing finds damage at rest, before a client needs the blob.

use std::{fs, path::Path, sync::Arc, time::Duration};

use tempfile::TempDir;
use weir_core::{
    Digest,
    blob::{BlobStore, Inventory, Lease, put_bytes},
    disk::Disk,
    report::VolumeState,
    testing::{Keep, SimDisk, sample},
};

use super::{real_disk, small};
use crate::{LocalStore, files, segments};

/// A timeout longer than any pass in these tests, so that only a hang reaches it.
const TIMEOUT: Duration = Duration::from_secs(120);

async fn put_all(store: &LocalStore, seeds: std::ops::Range<u64>, len: usize) -> Vec<Digest> {
    let mut stored = Vec::new();
    for seed in seeds {
        stored.push(put_bytes(store, sample(seed, len)).await.unwrap());
    }
    stored
}

/// Waits until the given number of passes has finished.
async fn passes(store: &LocalStore, passes: u64) {
    let mut progress = store.scrub.progress();
    let done = progress.wait_for(|report| report.passes >= passes);
    tokio::time::timeout(TIMEOUT, done).await.unwrap().unwrap();
}

/// Flips a bit in the middle of a small blob's record, in its file.
fn flip_small(dir: &TempDir, store: &LocalStore, digest: &Digest) {
    let extent = store.index.extent(digest).unwrap();
    let location = extent.location;
    // The middle of the body, which is at the end of the record, apart from padding.
    let at = extent.range().end - digest.size.next_multiple_of(8) + digest.size / 2;
    flip(&dir.path().join(segments::path(location.segment)), at);
}

fn flip(path: &Path, at: u64) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at as usize] ^= 0x10;
    // Modify the file in place, so that the store's open descriptor sees the damage.
    use std::os::unix::fs::FileExt;
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&bytes[at as usize..=at as usize], at)
        .unwrap();
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn all_damage_is_found_and_the_rest_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let store = LocalStore::open(small(), real_disk(&dir)).unwrap();
        let small_blobs = put_all(&store, 0..120, 9_000).await;
        let large_blobs = put_all(&store, 200..206, (1 << 20) + 4_321).await;
        let mut damaged = Vec::new();
        for digest in small_blobs.iter().step_by(7) {
            flip_small(&dir, &store, digest);
            damaged.push(*digest);
        }
        for (digest, at) in [(large_blobs[1], 5), (large_blobs[4], (1 << 20) + 4_330)] {
            // Damage one file in its content, and the other in its trailer.
            flip(&dir.path().join(files::path(&digest)), at);
            damaged.push(digest);
        }
        let notify = store.damage_notify();
        let version = store.version();
        store.scrub_now();
        passes(&store, 1).await;
        tokio::time::timeout(TIMEOUT, notify.notified())
            .await
            .unwrap();
        let mut found = store.quarantined();
        found.sort_unstable();
        damaged.sort_unstable();
        assert_eq!(found, damaged);
        assert_ne!(
            store.version(),
            version,
            "removing damaged blobs changes the version"
        );
        let report = store.report().scrub;
        assert!(!report.running);
        assert_eq!(report.damaged as usize, damaged.len());
        assert_eq!(report.verified_blobs as usize, 126 - damaged.len());
        let all: Vec<Digest> = small_blobs.iter().chain(&large_blobs).copied().collect();
        let missing = store.find_missing(&all, Lease::SHORT).await.unwrap();
        assert_eq!(missing.len(), damaged.len());
        for digest in all.iter().filter(|digest| !damaged.contains(digest)) {
            let bytes = store.read_batch(&[*digest]).await.remove(0).unwrap();
            assert_eq!(Digest::of(&bytes), *digest);
        }
        // Once the blobs are uploaded again, no damage remains.
        put_all(&store, 0..120, 9_000).await;
        put_all(&store, 200..206, (1 << 20) + 4_321).await;
        store.scrub_now();
        passes(&store, 2).await;
        let report = store.scrub_report();
        assert_eq!((report.verified_blobs, report.passes), (126, 2));
        assert_eq!(
            report.damaged as usize,
            damaged.len(),
            "none was found again"
        );
        store.close();
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn what_the_disk_cannot_read_is_set_aside_and_brought_again() {
        let disk = SimDisk::new();
        let store = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
        let stored = put_all(&store, 0..20, 9_000).await;
        let large = put_all(&store, 20..22, (1 << 20) + 1).await;
        let first = store.index.locate(&stored[0]).unwrap().segment;
        let lost: Vec<Digest> = stored
            .iter()
            .filter(|digest| {
                let location = store.index.locate(digest).unwrap();
                location.segment == first && location.offset > 3_000
            })
            .copied()
            .collect();
        assert!(!lost.is_empty());
        disk.fail_reads(&segments::path(first), 24_000).unwrap();
        disk.fail_reads(&files::path(&large[0]), 1_000).unwrap();
        store.scrub_now();
        passes(&store, 1).await;
        let found = store.quarantined();
        assert!(found.contains(&large[0]) && !found.contains(&large[1]));
        assert!(lost.iter().all(|digest| found.contains(digest)));
        assert!(
            !found.contains(&stored[0]),
            "it lies before what is unreadable"
        );
        assert_eq!(store.report().volume.state(), VolumeState::Ok);
        put_all(&store, 0..20, 9_000).await;
        put_all(&store, 20..22, (1 << 20) + 1).await;
        store.scrub_now();
        passes(&store, 2).await;
        assert_eq!(store.scrub_report().verified_blobs, 22);
    }

    /// A pass that is in progress when the node stops resumes where it left off.
    #[tokio::test]
    #[ignore = "slow"]
    async fn a_pass_goes_on_after_a_restart() {
        let disk = SimDisk::new();
        let open = || LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
        let store = open();
        put_all(&store, 0..400, 9_000).await;
        put_all(&store, 400..402, (1 << 20) + 1).await;
        // With this interval, a step of 64 KiB is followed by a pause of 62 ms.
        store.set_scrub_interval(Duration::from_secs(30 * 86_400));
        let mut progress = store.scrub.progress();
        let under_way = progress.wait_for(|report| report.verified_blobs >= 20);
        tokio::time::timeout(TIMEOUT, under_way)
            .await
            .unwrap()
            .unwrap();
        store.close();
        let before = store.scrub_report();
        assert!(before.running && before.verified_blobs < 402, "{before:?}");
        drop(store);
        let store = open();
        let mut progress = store.scrub.progress();
        let resumed = progress.wait_for(|report| report.running);
        let resumed = tokio::time::timeout(TIMEOUT, resumed)
            .await
            .unwrap()
            .unwrap()
            .clone();
        assert_eq!(resumed.verified_blobs, before.verified_blobs);
        // Without an interval, the pass is suspended. A request to scrub now starts it over.
        store.scrub_now();
        passes(&store, 1).await;
        assert_eq!(store.scrub_report().verified_blobs, 402);
        // The count of passes survives a restart too.
        store.close();
        drop(store);
        let store = open();
        passes(&store, 1).await;
        assert!(!store.scrub_report().running);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn passes_come_once_an_interval() {
        let disk = SimDisk::new();
        let store = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
        let operations = disk.operations();
        put_all(&store, 0..5, 900).await;
        store.set_scrub_interval(Duration::from_secs(3_600));
        passes(&store, 1).await;
        for pass in 2..4 {
            store.clock.advance(3_500);
            store.set_scrub_interval(Duration::from_secs(3_601 + pass));
            assert_eq!(store.scrub_report().passes, pass - 1, "not due yet");
            store.clock.advance(200);
            store.set_scrub_interval(Duration::from_secs(3_600 + pass));
            passes(&store, pass).await;
        }
        assert!(disk.operations() > operations);
        // A damaged state file loses only the progress.
        store.close();
        let cut = disk.after_power_cut(disk.operations(), Keep::Nothing);
        cut.flip_bits(Path::new("scrub.state"), 9, 1).unwrap();
        let store = LocalStore::open(small(), Arc::new(cut)).unwrap();
        assert_eq!(store.scrub_report().passes, 0);
        store.scrub_now();
        passes(&store, 1).await;
        assert_eq!(store.scrub_report().verified_blobs, 5);
    }

    /// On a dead disk, a pass must not quarantine every replica and so empty the index.
    #[tokio::test]
    #[ignore = "slow"]
    async fn a_dying_volume_is_fenced_and_not_searched_on() {
        let disk = SimDisk::new();
        let store = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
        put_all(&store, 0..200, 9_000).await;
        for entry in disk.list(Path::new(segments::DIR)).unwrap() {
            let path = Path::new(segments::DIR).join(entry.name);
            disk.fail_reads(&path, 0).unwrap();
        }
        disk.make_read_only();
        store.scrub_now();
        let fenced = async {
            while store.volume.fenced().is_none() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, fenced).await.unwrap();
        store.close();
        let report = store.report();
        assert_eq!(report.blobs, 200, "what cannot be told is not given up");
        assert_eq!(store.scrub_report().damaged, 0);
    }
}
