//! Protects: a store whose data is not cached makes few requests to its disk, overlaps them, and
//! delays only the callers that wait for them.

use std::{
    path::Path,
    sync::{Arc, mpsc},
    task::Poll,
    thread,
    time::Duration,
};

use futures::{FutureExt, future::poll_fn};
use weir_core::{
    Digest, Slot, SlotSet,
    blob::{BlobStore, Inventory, Verified},
    disk::Disk,
    progress,
    testing::{SimDisk, sample},
};

use super::{small, stall::until};
use crate::{
    LocalStore, OpenError, StoreConfig,
    layout::{checkpoint, segment},
    read::pool::Lane,
    segments,
};

/// A store with blobs of 1,000 bytes, on a disk that has cached nothing.
struct Cold {
    disk: SimDisk,
    store: Arc<LocalStore>,
    blobs: Vec<Digest>,
}

impl Cold {
    /// Stores `count` blobs, with another blob of `gap` bytes after each.
    async fn new(count: u64, gap: usize) -> Self {
        let disk = SimDisk::new();
        let config = StoreConfig {
            segment_bytes: 4 << 20,
            ..small()
        };
        let store = LocalStore::open(config, Arc::new(disk.clone())).unwrap();
        let pair = |seed| [1_000, gap].map(|len| Verified::of(sample(seed, len)));
        let all = Vec::from_iter((0..count).flat_map(pair));
        let blobs = all.iter().step_by(2).map(Verified::digest).collect();
        assert!(store.put_batch(all).await.iter().all(Result::is_ok));
        disk.allow_reads(u64::MAX);
        Self { disk, store, blobs }
    }

    /// Reads a batch, and returns whether each blob arrived with the right bytes.
    async fn read(&self, blobs: &[Digest]) -> Vec<bool> {
        let read = self.store.get_batch(blobs).await.into_iter().zip(blobs);
        read.map(|(bytes, digest)| bytes.is_ok_and(|bytes| digest.is_of(&bytes)))
            .collect()
    }
}

impl Drop for Cold {
    fn drop(&mut self) {
        self.disk.allow_reads(u64::MAX);
    }
}

#[tokio::test]
async fn close_blobs_are_read_together_in_any_order_and_distant_ones_are_not() {
    for (gap, expected_reads) in [(10_000, 1), (40_000, 20)] {
        let cold = Cold::new(20, gap).await;
        let mut blobs = cold.blobs.repeat(2);
        blobs.sort_unstable();
        let before = cold.disk.reads();
        assert_eq!(cold.read(&blobs).await, [true; 40]);
        assert_eq!(cold.disk.reads() - before, expected_reads, "gap {gap}");
    }
}

#[tokio::test]
async fn damage_within_a_run_costs_only_the_blobs_that_it_touches() {
    let cold = Cold::new(4, 100).await;
    let offset = |index: usize| {
        cold.store
            .index
            .locate(&cold.blobs[index])
            .unwrap()
            .byte_offset()
    };
    let path = segments::path(1);
    cold.disk.flip_bits(&path, offset(1) + 500, 1).unwrap();
    assert_eq!(cold.read(&cold.blobs).await, [true, false, true, true]);
    cold.disk.fail_reads(&path, offset(3)).unwrap();
    assert_eq!(cold.read(&cold.blobs).await, [true, false, true, false]);
    assert_eq!(cold.store.quarantined(), [cold.blobs[1], cold.blobs[3]]);
}

#[tokio::test]
async fn a_batch_overlaps_its_reads_and_stops_when_it_is_abandoned() {
    let cold = Cold::new(90, 33_000).await;
    let before = cold.disk.reads();
    let holders = Arc::strong_count(&cold.store.reader);
    cold.disk.allow_reads(1);
    tokio::select! {
        _ = cold.read(&cold.blobs) => panic!("the disk is blocked"),
        () = until(|| cold.disk.reads() - before >= 16) => {}
    }
    cold.disk.allow_reads(u64::MAX);
    until(|| Arc::strong_count(&cold.store.reader) == holders).await;
    let reads = cold.disk.reads() - before;
    assert!(reads <= 65, "{reads} reads");
}

#[tokio::test]
async fn a_full_queue_of_batches_delays_no_lookup_and_reports_only_real_progress() {
    let cold = Cold::new(2, 100).await;
    let pool = &cold.store.reader.pool;
    // Each of these reads runs until its sender is dropped. One more than fit is queued.
    let occupy = |_| {
        let (sender, receiver) = mpsc::channel::<()>();
        (sender, pool.run(Lane::Bulk, move || receiver.recv()))
    };
    let threads = 0..=pool.free_threads(Lane::Bulk);
    let (mut senders, _never_polled): (Vec<_>, Vec<_>) = threads.map(occupy).unzip();
    let mut batch = cold.read(&cold.blobs).boxed();
    let timeout = Duration::from_millis(100);
    assert_eq!(progress::timeout(timeout, &mut batch).await, None);
    assert_eq!(cold.read(&cold.blobs[..1]).await, [true]);

    // One read finishes, and its thread goes to the read ahead of the batch.
    senders.remove(0);
    let reported = poll_fn(
        |context| match progress::observe(|| batch.poll_unpin(context)) {
            (Poll::Pending, false) => Poll::Pending,
            (polled, _) => Poll::Ready(polled.is_pending()),
        },
    );
    assert!(tokio::time::timeout(600 * timeout, reported).await.unwrap());
    senders.pop();
    assert_eq!(batch.await, [true; 2]);
}

#[tokio::test]
async fn a_start_does_not_read_the_segments_that_its_checkpoint_covers() {
    let disk = SimDisk::new();
    let open = || LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
    let store = open();
    let blobs = (0..5).map(|seed| Verified::of(sample(seed, 40_000)));
    store.put_batch(blobs.collect()).await;
    store.close();
    // Reading this header would reject the store, since only the guard may have its version.
    let middle = disk.open(&segments::path(3)).unwrap();
    middle
        .write_at(&segment::header(segment::GUARD), 0)
        .unwrap();
    assert_eq!(open().report().blobs, 5);
    disk.remove(Path::new(checkpoint::PATH)).unwrap();
    let reopened = LocalStore::open(small(), Arc::new(disk));
    assert!(matches!(reopened, Err(OpenError::Unknown(_))));
}

#[tokio::test]
async fn a_scan_lists_the_requested_slots_newest_segment_first_and_each_in_order() {
    let cold = Cold::new(10, 0).await;
    let queue = cold.store.queue.clone();
    thread::spawn(move || queue.seal()).join().unwrap().unwrap();
    // The active segment has no table of contents, and more blobs than fit on a page.
    let blob = |number: u32| Verified::of(number.to_be_bytes().to_vec().into());
    let newer = Vec::from_iter((0..9_000).map(blob));
    let mut expected = Vec::from_iter(newer.iter().map(Verified::digest));
    expected.extend(&cold.blobs);
    cold.store.put_batch(newer).await;
    let slots: SlotSet = Slot::all().skip(500).collect();
    expected.retain(|digest| slots.contains(digest.slot()));

    let mut listed = Vec::new();
    let mut next = Some(0);
    while let Some(position) = next {
        let page = cold.store.scan(&slots, position).await.unwrap();
        assert!(page.blobs.len() <= 8_192 && page.next.is_none_or(|next| next > position));
        listed.extend(page.blobs.iter().map(|blob| blob.digest));
        next = page.next;
    }
    assert!(listed == expected);
}
