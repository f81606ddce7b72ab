//! Protects: a disk that hangs is reported, blocks no request and only a bounded number of threads,
//! and is used again when it responds.

use std::{sync::Arc, time::Duration};

use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, Lease, collect, put_bytes},
    report::VolumeState,
    testing::{Keep, SimDisk, sample},
};

use super::{LEASE_OVER, small};
use crate::{LocalStore, stall::SILENT_SECONDS, write::large::CONCURRENT_WRITES};

const HANG: Duration = Duration::from_secs(60);
const LARGE: usize = (1 << 20) + 1;

/// A guard that thaws the disk when a test fails, because the store could not be dropped otherwise.
struct Frozen<'a>(&'a SimDisk);

impl<'a> Frozen<'a> {
    fn new(disk: &'a SimDisk) -> Self {
        disk.set_frozen(true);
        Self(disk)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.0.set_frozen(false);
    }
}

pub(super) async fn until(condition: impl Fn() -> bool) {
    let reached = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(HANG, reached).await.unwrap();
}

/// Lets time pass until the store reports the stall.
async fn stall(store: &LocalStore) {
    until(|| store.report().volume.oldest_write_ms > 0).await;
    until(|| {
        store.volume.stall.advance(SILENT_SECONDS);
        store.report().volume.state() == VolumeState::Stalled
    })
    .await;
}

fn check_rejected<T: std::fmt::Debug>(outcome: Result<T, Error>) {
    let error = outcome.unwrap_err();
    assert!(matches!(error, Error::Fenced(_)), "{error}");
    assert!(error.to_string().contains("does not respond"), "{error}");
}

#[tokio::test]
async fn a_frozen_disk_releases_writers_serves_reads_and_recovers() {
    let disk = SimDisk::new();
    let store = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
    let mut stored = Vec::new();
    for len in [100, LARGE] {
        stored.push(put_bytes(&*store, sample(1, len)).await.unwrap());
    }
    store.clock.advance(LEASE_OVER);
    let frozen = Frozen::new(&disk);
    let waiting = async {
        tokio::join!(
            put_bytes(&*store, sample(2, 100)),
            put_bytes(&*store, sample(2, LARGE)),
            store.find_missing(&stored, Lease::SHORT),
            stall(&store),
        )
    };
    let (appended, large, leased, ()) = tokio::time::timeout(HANG, waiting).await.unwrap();
    check_rejected(appended);
    check_rejected(large);
    check_rejected(leased);
    assert!(store.report().volume.why.contains("does not respond"));
    for len in [100, LARGE] {
        check_rejected(put_bytes(&*store, sample(3, len)).await);
    }
    for digest in &stored {
        let stream = store.get(*digest, ByteRange::ALL).await.unwrap();
        assert_eq!(Digest::of(&collect(stream).await.unwrap()), *digest);
    }

    drop(frozen);
    until(|| store.report().volume.state() == VolumeState::Ok).await;
    for len in [100, LARGE] {
        stored.push(put_bytes(&*store, sample(3, len)).await.unwrap());
    }
    let cut = disk.after_power_cut(disk.operations(), Keep::Nothing);
    let store = LocalStore::open(small(), Arc::new(cut)).unwrap();
    assert!(store.get_batch(&stored).await.iter().all(Result::is_ok));
}

/// The removal of each abandoned upload blocks on the frozen disk.
#[test]
fn abandoned_uploads_on_a_frozen_disk_leave_blocking_threads() {
    const PERMITS: usize = 2;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().max_blocking_threads(PERMITS + 1);
    runtime.build().unwrap().block_on(async {
        let disk = SimDisk::new();
        let store = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
        store
            .large_writer
            .writes
            .forget_permits(CONCURRENT_WRITES - PERMITS);
        let mut uploads = Vec::new();
        for number in 0..8 {
            let digest = Digest {
                size: LARGE as u64,
                ..Digest::of(&[number])
            };
            uploads.push(store.put(digest).await.unwrap());
        }
        until(|| store.large_writer.writes.available_permits() == PERMITS).await;
        let _frozen = Frozen::new(&disk);
        drop(uploads);
        stall(&store).await;
        let other_work = tokio::task::spawn_blocking(|| ());
        let other_work = tokio::time::timeout(HANG, other_work);
        other_work.await.unwrap().unwrap();
    });
}
