//! Protects: concurrent reads share a transfer, that wrong bytes are neither served nor stored,
//! and that the smallest memory budget does not deadlock.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::RwLock;
use weir_core::{
    Error, NodeId,
    blob::{ByteRange, collect},
    testing::{MemoryStore, sample},
};
use weir_metadata::{
    Settings,
    testing::{MemoryConsensus, member},
};

use super::*;
use crate::sources::SourceStream;

const SIZES: [usize; 2] = [1_000, (3 << 20) + 1];

/// A source that serves any bytes under any digest, and counts the requested blobs.
#[derive(Default)]
struct Fake {
    blobs: HashMap<Digest, Bytes>,
    reads: AtomicUsize,
    mismatches: AtomicUsize,
    /// Responses are held back while this lock is held for writing.
    gate: RwLock<()>,
}

impl Fake {
    fn of(blobs: impl IntoIterator<Item = (Digest, Bytes)>) -> Arc<Self> {
        Arc::new(Self {
            blobs: blobs.into_iter().collect(),
            ..Self::default()
        })
    }

    async fn get(&self, blob: Digest) -> Result<Bytes, SourceError> {
        self.reads.fetch_add(1, Relaxed);
        let _open = self.gate.read().await;
        let bytes = self.blobs.get(&blob).cloned();
        bytes.ok_or(SourceError::NotFound(blob))
    }
}

#[async_trait]
impl BlobSource for Fake {
    async fn read_batch(&self, blobs: &[Digest]) -> Vec<Result<Bytes, SourceError>> {
        join_all(blobs.iter().map(|blob| self.get(*blob))).await
    }

    async fn read(&self, blob: Digest) -> Result<SourceStream, SourceError> {
        let bytes = self.get(blob).await?;
        let buffers = bytes
            .chunks(1 << 20)
            .map(|chunk| Ok(bytes.slice_ref(chunk)));
        Ok(stream::iter(buffers.collect::<Vec<_>>()).boxed())
    }

    async fn find_missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, SourceError> {
        let blobs = blobs.iter().copied();
        Ok(blobs
            .filter(|digest| !self.blobs.contains_key(digest))
            .collect())
    }

    fn report_mismatch(&self, _: Digest) {
        self.mismatches.fetch_add(1, Relaxed);
    }
}

/// Creates transfers into an empty store, with the smallest memory budget.
fn transfers(spool: Spool) -> (Transfers, MemoryStore) {
    let consensus = MemoryConsensus::founded(Settings::default(), vec![(NodeId(1), member(1))]);
    let settings = ClusterSettings::new(&consensus.unwrap());
    let store = MemoryStore::new();
    let config = ApiConfig {
        memory_bytes: 16 << 20,
        ..ApiConfig::default()
    };
    let shared = Arc::new(store.clone());
    let limits = Limits::new(&config);
    (
        Transfers::new(shared, settings, limits, spool, &config),
        store,
    )
}

/// Returns a spool that works, and one that cannot create files.
fn spools() -> [Spool; 2] {
    [Spool::default(), Spool::new("/dev/null".into())]
}

async fn read(store: &ReadThrough, blob: Digest, range: ByteRange) -> Result<Bytes, Error> {
    collect(store.get(blob, range).await?).await
}

fn with_digest(bytes: Bytes) -> (Digest, Bytes) {
    (Digest::of(&bytes), bytes)
}

#[tokio::test]
async fn concurrent_reads_and_a_copy_share_one_transfer() {
    for size in SIZES {
        let (blob, bytes) = with_digest(sample(1, size));
        let fake = Fake::of([(blob, bytes.clone())]);
        let (transfers, store) = transfers(Spool::default());
        let source = Source::archive(fake.clone());
        let through = ReadThrough::new(transfers.clone(), source.clone());
        let closed = fake.gate.write().await;
        let open = async {
            while fake.reads.load(Relaxed) == 0 {
                tokio::task::yield_now().await;
            }
            drop(closed);
        };
        let reads = (0..5).map(|_| read(&through, blob, ByteRange::ALL));
        let blobs = [blob];
        let (reads, copied, ()) =
            tokio::join!(join_all(reads), transfers.copy_from(&source, &blobs), open);
        assert!(reads.into_iter().all(|read| read.unwrap() == bytes));
        assert!(copied.is_ok() && store.contains(blob));
        assert_eq!(fake.reads.load(Relaxed), 1, "{size} bytes");
    }
}

#[tokio::test]
async fn no_range_of_a_wrong_blob_is_served_completely_or_stored() {
    let first_byte = ByteRange {
        length: 1,
        ..ByteRange::ALL
    };
    for size in SIZES {
        let (blob, bytes) = with_digest(sample(1, size));
        let mut wrong = bytes.to_vec();
        wrong[size - 1] ^= 1;
        for spool in spools() {
            let fake = Fake::of([(blob, wrong.clone().into())]);
            let (transfers, store) = transfers(spool);
            let source = Source::archive(fake.clone());
            let through = ReadThrough::new(transfers.clone(), source.clone());
            for range in [ByteRange::ALL, first_byte] {
                let read = read(&through, blob, range).await.map(|bytes| bytes.len());
                assert!(matches!(read, Err(Error::NotFound(_))), "{read:?}");
            }
            transfers.copy_from(&source, &[blob]).await.unwrap_err();
            assert!(!store.contains(blob) && fake.mismatches.load(Relaxed) > 0);
        }
    }
}

#[tokio::test]
async fn a_peek_at_a_damaged_archived_blob_fails() {
    for size in SIZES {
        let (blob, bytes) = with_digest(sample(1, size));
        let mut damaged = bytes.to_vec();
        damaged[0] ^= 1;
        for (stored, is_intact) in [(bytes, true), (damaged.into(), false)] {
            let archive = Fake::of([(blob, stored)]);
            let buffers = or_archived(Err(Error::NotFound(blob)), Some(archive), blob).await;
            let read: Result<Vec<_>, _> = buffers.unwrap().try_collect().await;
            assert_eq!(read.is_ok(), is_intact, "{size} bytes");
        }
    }
}

#[tokio::test]
async fn a_peek_continues_in_the_archive_where_the_nodes_fail() {
    let (blob, bytes) = with_digest(sample(1, SIZES[1]));
    let outage = || Error::Unreachable {
        node: NodeId(1),
        cause: "connection refused".into(),
    };
    let failing_at = |offset| stream::iter([Ok(bytes.slice(..offset)), Err(outage())]).boxed();
    let midway = [1, 1 << 20, bytes.len() - 1].map(|offset| Ok(failing_at(offset)));
    for on_nodes in [Err(outage())].into_iter().chain(midway) {
        let archive = Fake::of([(blob, bytes.clone())]);
        let buffers = or_archived(on_nodes, Some(archive), blob).await.unwrap();
        let read: Vec<_> = buffers.try_collect().await.unwrap();
        assert!(read.concat() == bytes);
    }
    // The node that is down may have a blob that is not archived.
    let unknown = or_archived(Err(outage()), Some(Fake::of([])), blob).await;
    assert!(matches!(unknown, Err(PeekError::Nodes(_))));
    let absent = or_archived(Err(Error::NotFound(blob)), Some(Fake::of([])), blob).await;
    assert!(matches!(
        absent,
        Err(PeekError::Archive(SourceError::NotFound(_)))
    ));
}

#[tokio::test]
async fn a_copy_and_reads_far_above_the_memory_budget_finish() {
    let sizes = (0..60).map(|seed| (seed, if seed % 6 == 0 { 2 << 20 } else { 500_000 }));
    let blobs: Vec<_> = sizes
        .map(|(seed, size)| with_digest(sample(seed, size)))
        .collect();
    let digests: Vec<_> = blobs.iter().map(|(digest, _)| *digest).collect();
    for spool in spools() {
        let (transfers, store) = transfers(spool);
        let source = Source::archive(Fake::of(blobs.clone()));
        let through = ReadThrough::new(transfers.clone(), source.clone());
        let rest = ByteRange {
            offset: 400_000,
            ..ByteRange::ALL
        };
        let reads = blobs.iter().rev().map(async |(blob, bytes)| {
            assert!(read(&through, *blob, rest).await.unwrap() == bytes[400_000..]);
        });
        let (copied, _) = tokio::join!(transfers.copy_from(&source, &digests), join_all(reads));
        copied.unwrap();
        assert_eq!(store.digests().len(), blobs.len());
    }
}

#[tokio::test]
async fn a_lowered_size_limit_applies_to_upstreams_but_not_to_the_archive() {
    for size in SIZES {
        let (blob, bytes) = with_digest(sample(1, size));
        let (mut transfers, _) = transfers(Spool::default());
        Arc::get_mut(&mut transfers.0).unwrap().max_blob_bytes = 100;
        let source = Fake::of([(blob, bytes.clone())]);
        let upstream = ReadThrough::new(transfers.clone(), Source::new("a [] ", source.clone()));
        assert!(read(&upstream, blob, ByteRange::ALL).await.is_err());
        let archive = ReadThrough::new(transfers, Source::archive(source));
        assert!(read(&archive, blob, ByteRange::ALL).await.unwrap() == bytes);
    }
}
