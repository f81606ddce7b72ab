//! Protects: uploads that arrive as compressed frames are written once, in that form, and only if
//! compression is enabled.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use weir_core::{
    Digest,
    blob::{BlobStore, CheckedFrame, FRAME_BYTES, Frame, Put, Verified},
    disk::Disk,
    testing::{Keep, SimDisk},
};

use super::{compressible, compression::mixed, small};
use crate::{LocalStore, fsck, layout::segment::GUARD, segments};

fn open(disk: &SimDisk) -> Arc<LocalStore> {
    LocalStore::open(small(), Arc::new(disk.clone())).unwrap()
}

/// Uploads a blob in parts of these lengths, each compressed if it shrinks.
async fn stream(store: &LocalStore, blob: &Bytes, lengths: &[usize]) {
    let Put::Upload(mut upload) = store.put(Digest::of(blob)).await.unwrap() else {
        panic!("it is present");
    };
    let mut rest = blob.clone();
    let mut lengths = lengths.iter().cycle();
    while !rest.is_empty() {
        let part = rest.split_to(rest.len().min(*lengths.next().unwrap()));
        upload
            .write_frame(CheckedFrame::compress(part))
            .await
            .unwrap();
    }
    upload.commit().await.unwrap();
}

/// Checks that the stored frames match the blob, and returns for each frame whether it is
/// compressed.
async fn stored_form(store: &LocalStore, blob: &Bytes) -> Vec<bool> {
    let digest = Digest::of(blob);
    let frames = store.get_frames(digest).await.unwrap();
    let frames: Vec<_> = frames.try_collect().await.unwrap();
    let form = frames.iter().map(Frame::is_compressed).collect();
    assert!(Frame::join(digest, frames).unwrap() == blob);
    form
}

async fn upload_all(store: &LocalStore) -> [Bytes; 4] {
    let blobs = [
        mixed(1, 3 * FRAME_BYTES - 999),
        mixed(2, 3 * FRAME_BYTES - 999),
        mixed(3, 5 * FRAME_BYTES - 999),
        compressible(4, 5 * FRAME_BYTES),
    ];
    let mut batched = Verified::of(blobs[0].clone());
    batched.compress();
    store.put_batch(vec![batched]).await.remove(0).unwrap();
    stream(store, &blobs[1], &[FRAME_BYTES]).await;
    stream(store, &blobs[2], &[FRAME_BYTES]).await;
    // Only every other frame begins and ends at a boundary.
    stream(store, &blobs[3], &[FRAME_BYTES, 9_000, FRAME_BYTES - 9_000]).await;
    blobs
}

#[tokio::test]
async fn frames_are_stored_as_they_come_and_survive_a_power_cut() {
    let disk = SimDisk::new();
    let store = open(&disk);
    store.enable_compression();
    let blobs = upload_all(&store).await;
    let used = store.volume.used();
    let stats = store.compression();
    assert_eq!(stats.backlog_bytes, 0);

    let disk = disk.after_power_cut(disk.operations(), Keep::Nothing);
    let store = open(&disk);
    let yes = true;
    let no = false;
    let forms: [&[_]; 4] = [
        &[yes, no, yes],
        &[yes, no, yes],
        &[yes, no, yes, yes, yes],
        &[yes, no, yes, no, yes],
    ];
    for (blob, form) in blobs.iter().zip(forms) {
        assert_eq!(stored_form(&store, blob).await, form);
    }
    assert_eq!(store.compression(), stats);
    assert!(used.abs_diff(store.volume.used()) < 1_000, "{used}");
    assert!(disk.open(&segments::path(GUARD)).is_ok());
    store.close();
    assert!(fsck::check(&disk).unwrap().is_clean());
}

#[tokio::test]
async fn a_store_without_compression_writes_the_plain_bytes() {
    let disk = SimDisk::new();
    let store = open(&disk);
    for blob in upload_all(&store).await {
        assert!(!stored_form(&store, &blob).await.contains(&true));
    }
    assert!(disk.open(&segments::path(GUARD)).is_err());
}

#[tokio::test]
async fn a_little_backlog_does_not_rewrite_a_segment_of_compressed_blobs() {
    let store = open(&SimDisk::new());
    store.enable_compression();
    let mut blob = Verified::of(compressible(1, 600_000));
    blob.compress();
    let digest = blob.digest();
    let plain = Verified::of(compressible(2, 1_000));
    store.put_batch(vec![blob, plain]).await.remove(0).unwrap();
    let before = store.index.locate(&digest);
    store.compress_now().await.unwrap();
    assert_eq!(store.compression().backlog_bytes, 0);
    assert_eq!(store.index.locate(&digest), before);
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_power_cut_at_any_point_leaves_whole_blobs_and_the_guard_before_them() {
        let disk = SimDisk::new();
        let store = open(&disk);
        store.enable_compression();
        let start = disk.operations();
        let blobs = upload_all(&store).await;
        for cut in start..=disk.operations() {
            for keep in [Keep::Nothing, Keep::Everything] {
                let disk = disk.after_power_cut(cut, keep);
                let store = open(&disk);
                for blob in blobs
                    .iter()
                    .filter(|blob| store.index.contains(&Digest::of(blob)))
                {
                    assert!(stored_form(&store, blob).await[0], "cut at {cut}");
                    assert!(disk.open(&segments::path(GUARD)).is_ok(), "cut at {cut}");
                }
                store.close();
            }
        }
    }
}
