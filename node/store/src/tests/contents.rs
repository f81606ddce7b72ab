//! Tables of contents of segments: present, absent, damaged and forged.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use weir_core::{
    Digest, Keyspace,
    blob::{BlobStore, Lease, Verified, put_bytes},
    disk::Disk,
    testing::{Keep, SimDisk, sample},
};

use super::{LEASE_OVER, small};
use crate::{
    LocalStore,
    clock::TIME_MAX,
    layout::{
        checkpoint,
        contents::{self, Contents},
        record::NewRecord,
    },
    lease_state::LeaseState,
    segments,
};

fn open(disk: &SimDisk) -> Arc<LocalStore> {
    LocalStore::open(small(), Arc::new(disk.clone())).unwrap()
}

/// Creates a store with blobs in several segments, all sealed.
async fn sealed() -> (SimDisk, Vec<Digest>) {
    let disk = SimDisk::new();
    let store = open(&disk);
    let mut stored = Vec::new();
    for seed in 0..40 {
        stored.push(put_bytes(&*store, sample(seed, 5_000)).await.unwrap());
    }
    store.close();
    (disk, stored)
}

fn table(disk: &SimDisk, path: &Path) -> Option<Vec<contents::ContentsEntry>> {
    let file = disk.open(path).unwrap();
    let table = contents::read(&*file, file.len().unwrap()).unwrap();
    table.map(|table| table.entries)
}

#[tokio::test]
async fn a_sealed_segment_lists_its_records() {
    let (disk, stored) = sealed().await;
    let store = open(&disk);
    let mut listed = 0;
    for segment in store.segments.all() {
        let table = table(&disk, &segments::path(segment.number)).unwrap();
        for entry in &table {
            let blob = store.index.small_at(segment.number, entry).unwrap();
            assert!(stored.contains(&blob.digest()));
        }
        listed += table.len();
    }
    assert_eq!(listed, stored.len());
}

/// Whether the table of contents is intact, damaged or missing, the same blobs are evicted and the
/// same blobs survive.
#[tokio::test]
async fn eviction_needs_no_table() {
    let (disk, stored) = sealed().await;
    let path = segments::path(2);
    let len = disk.open(&path).unwrap().len().unwrap();
    for damage in [None, Some(len - 1), Some(len - 13), Some(len - 40)] {
        let disk = disk.after_power_cut(disk.operations(), Keep::Everything);
        if let Some(offset) = damage {
            disk.flip_bits(&path, offset, 4).unwrap();
            assert_eq!(table(&disk, &path), None);
        }
        let store = open(&disk);
        assert_eq!(store.quarantined(), []);
        store.clock.advance(LEASE_OVER);
        let (kept, gone) = stored.split_at(12);
        let missing = store.find_missing(kept, Lease::SHORT).await.unwrap();
        assert!(missing.is_empty());
        store.evict(u64::MAX);
        for response in store.get_batch(kept).await {
            assert_eq!(response.unwrap().len(), 5_000);
        }
        let missing = store.find_missing(gone, Lease::SHORT).await.unwrap();
        assert!(missing.len() > 20, "{damage:?}: {} went", missing.len());
    }
}

/// A blob whose bytes look like a table of contents cannot remove its neighbours from the index,
/// even if a crash truncates the segment right after it.
#[tokio::test]
async fn a_table_forged_inside_a_blob_is_never_believed() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let mut stored = Vec::new();
    for seed in 0..4 {
        stored.push(put_bytes(&*store, sample(seed, 1_000)).await.unwrap());
    }
    let mut forged = Contents::default();
    for digest in &stored {
        forged.add(digest, 2);
    }
    let mut body = vec![7; 400];
    body.extend(forged.finish());
    // Pad the blob so that the forged table ends exactly where the record ends.
    body.splice(..0, vec![7; 8 - body.len() % 8]);
    stored.push(put_bytes(&*store, Bytes::from(body)).await.unwrap());
    let mut disk = disk.after_power_cut(disk.operations(), Keep::Nothing);
    drop(store);
    // The first start truncates the segment, and the second finds it truncated.
    for _ in 0..2 {
        let store = open(&disk);
        let missing = store.find_missing(&stored, Lease::SHORT).await.unwrap();
        assert!(missing.is_empty(), "{missing:?}");
        assert_eq!(table(&disk, &segments::path(1)), None);
        disk = disk.after_power_cut(disk.operations(), Keep::Everything);
    }
}

#[tokio::test]
async fn records_inside_a_blob_plant_no_result_and_no_time() {
    let result = Verified::of_within(sample(1, 64), Keyspace::SHARED.results());
    let planted = result.digest();
    let mut body = Vec::new();
    for blob in [result, Verified::of(sample(2, 64))] {
        let record = NewRecord::new(blob, TIME_MAX, LeaseState::default());
        body.extend_from_slice(&record.header);
        body.extend(record.body.concat());
    }
    for is_sealed in [false, true] {
        let disk = SimDisk::new();
        let store = open(&disk);
        put_bytes(&*store, Bytes::from(body.clone())).await.unwrap();
        let after = put_bytes(&*store, sample(3, 500)).await.unwrap();
        if is_sealed {
            store.close();
            disk.remove(Path::new(checkpoint::PATH)).unwrap();
        }
        drop(store);
        let disk = disk.after_power_cut(disk.operations(), Keep::Everything);
        disk.flip_bits(&segments::path(1), 16, 1).unwrap();
        let store = open(&disk);
        assert!(!store.index.contains(&planted), "{is_sealed}");
        let now = store.clock.now();
        assert!(now < TIME_MAX, "{is_sealed}");
        // The genuine record after the damage keeps its lease.
        let lease_end = store.index.lease_state(&after).unwrap().lease_end;
        assert!(lease_end > now + Lease::SHORT.seconds, "{is_sealed}");
    }
}
