//! Protects: the cache of decompressed bytes saves reads, and changes no result.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, FRAME_BYTES, Inventory, collect, put_bytes},
    testing::SimDisk,
};

use super::{compressible, small};
use crate::{LocalStore, files, segments};

/// Opens a store with one small and one large compressed blob.
async fn store(disk: &SimDisk) -> (Arc<LocalStore>, [Bytes; 2]) {
    let store = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
    let blobs = [compressible(1, 300_000), compressible(2, (1 << 20) + 9_000)];
    for blob in &blobs {
        put_bytes(&*store, blob.clone()).await.unwrap();
    }
    store.compress_now().await.unwrap();
    (store, blobs)
}

async fn read(store: &LocalStore, blob: &Bytes, range: ByteRange) -> Result<Bytes, Error> {
    collect(store.get(Digest::of(blob), range).await?).await
}

async fn read_all(store: &LocalStore, blobs: &[Bytes], times: usize) {
    for blob in blobs.iter().cycle().take(times * blobs.len()) {
        assert!(read(store, blob, ByteRange::ALL).await.unwrap() == blob);
    }
}

#[tokio::test]
async fn blobs_that_are_read_repeatedly_are_served_from_memory() {
    let disk = SimDisk::new();
    let (store, blobs) = store(&disk).await;
    // Two keys may share a slot, and then one enters the cache only if it is read twice in a row.
    read_all(&store, &blobs[..1], 1).await;
    assert_eq!(store.reader.decoded.bytes(), 0);
    read_all(&store, &blobs[..1], 1).await;
    for offset in (0..blobs[1].len() as u64)
        .step_by(FRAME_BYTES)
        .flat_map(|number| [number, number])
    {
        read(&store, &blobs[1], ByteRange { offset, length: 1 })
            .await
            .unwrap();
    }
    let before = disk.bytes_read();
    read_all(&store, &blobs, 1).await;
    assert!(
        store.get_batch(&[Digest::of(&blobs[0])]).await[0]
            .as_ref()
            .unwrap()
            == &blobs[0]
    );
    for blob in &blobs {
        let offset = FRAME_BYTES as u64 - 7;
        let length = 20;
        let part = read(&store, blob, ByteRange { offset, length })
            .await
            .unwrap();
        assert_eq!(part, blob.slice(FRAME_BYTES - 7..FRAME_BYTES + 13));
    }
    let trailers = disk.bytes_read() - before;
    assert!(trailers < 1_000, "{trailers} bytes");
    let frames = store
        .get_frames_batch(&[Digest::of(&blobs[0])])
        .await
        .remove(0);
    assert!(frames.unwrap()[0].is_compressed());
}

#[tokio::test]
async fn a_purged_blob_is_not_served_from_memory_and_is_erased_there() {
    let (store, blobs) = store(&SimDisk::new()).await;
    read_all(&store, &blobs, 2).await;
    assert!(store.reader.decoded.bytes() > 0);
    store.set_purges(blobs.iter().map(|blob| Digest::of(blob).hash).collect());
    for blob in &blobs {
        let single = read(&store, blob, ByteRange::ALL).await;
        for read in [single, store.get_batch(&[Digest::of(blob)]).await.remove(0)] {
            assert!(matches!(read, Err(Error::NotFound(_))));
        }
    }
    store.erase_purged().await.unwrap();
    assert_eq!(store.reader.decoded.bytes(), 0);
}

#[tokio::test]
async fn memory_is_returned_when_the_index_needs_it_and_when_reads_end() {
    let (store, blobs) = store(&SimDisk::new()).await;
    let cache = &store.reader.decoded;
    read_all(&store, &blobs, 2).await;
    assert!(cache.bytes() > 700_000);
    store.admission.headroom.limit_index(1_200_000);
    read_all(&store, &blobs, 2).await;
    cache.trim();
    assert!((1..=600_000).contains(&cache.bytes()), "{}", cache.bytes());
    store.clock.advance(301);
    cache.trim();
    assert_eq!(cache.bytes(), 0);
}

#[tokio::test]
async fn verification_finds_damage_behind_the_cache() {
    let disk = SimDisk::new();
    let (store, blobs) = store(&disk).await;
    let [small, large] = [0, 1].map(|index| Digest::of(&blobs[index]));
    let verify = async |blob| store.verify(blob).await?.try_collect::<()>().await;
    let extent = store.index.extent(&small).unwrap();
    let segment = segments::path(extent.location.segment);
    read_all(&store, &blobs, 3).await;
    for (blob, path, start) in [
        (small, segment, extent.range().start),
        (large, files::path(&large), 0),
    ] {
        verify(blob).await.unwrap();
        disk.flip_bits(&path, start + 200, 1).unwrap();
        assert!(matches!(verify(blob).await, Err(Error::Corrupt(_))));
        assert!(matches!(verify(blob).await, Err(Error::NotFound(_))));
    }
}
