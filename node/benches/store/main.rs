//! Benchmarks of the local store, compared with the raw speed of the disk and the processor.
//!
//! `cargo bench -p weir-node --bench store`

#![allow(clippy::disallowed_methods, reason = "it is an independent client")]
#![allow(clippy::print_stdout, reason = "a bench prints what it measures")]

mod full;
mod marks;

use std::{
    fs::File,
    hint::black_box,
    os::unix::fs::FileExt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use weir_core::{
    Digest,
    blob::{BlobStore, ByteRange, Lease, Verified, collect, put_bytes},
    disk::RealDisk,
    testing::sample,
};
use weir_store::{Capacity, Durability, LocalStore, StoreConfig};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The seed for the next generated blob, so that no two blobs are equal.
static SEED: AtomicU64 = AtomicU64::new(1);

fn open(dir: &TempDir, durability: Durability) -> Arc<LocalStore> {
    let config = StoreConfig {
        capacity: Capacity::Bytes(40 << 30),
        durability,
        ..StoreConfig::default()
    };
    LocalStore::open(config, Arc::new(RealDisk::new(dir.path()))).unwrap()
}

fn fresh(len: usize) -> Bytes {
    sample(SEED.fetch_add(1, Relaxed), len)
}

fn machine(c: &mut Criterion) {
    let mut group = c.benchmark_group("machine");
    let bytes = fresh(64 << 20);
    group.sample_size(10);
    group.throughput(Throughput::Bytes(64 << 20));
    group.bench_function("sha256 64 MiB", |b| {
        b.iter(|| Digest::of(black_box(&bytes)))
    });
    let dir = tempfile::tempdir().unwrap();
    group.bench_function("write 64 MiB + fdatasync", |b| {
        b.iter(|| {
            let file = File::create(dir.path().join("large")).unwrap();
            for (block, at) in bytes.chunks(1 << 20).zip((0..).step_by(1 << 20)) {
                file.write_all_at(block, at).unwrap();
            }
            file.sync_data().unwrap();
        });
    });
    group.throughput(Throughput::Elements(256));
    let file = File::create(dir.path().join("log")).unwrap();
    let mut at = 0;
    group.bench_function("append 4 KiB + fdatasync, 256 times", |b| {
        b.iter(|| {
            for block in bytes.chunks(4096).take(256) {
                file.write_all_at(block, at).unwrap();
                file.sync_data().unwrap();
                at += 4096;
            }
        });
    });
    group.finish();
}

fn small(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir, Durability::Fsync);
    let mut group = c.benchmark_group("small");
    group.sample_size(10);
    group.throughput(Throughput::Elements(32 * 16));
    group.bench_function("put 4 KiB, 32 writers of 16", |b| {
        b.iter_custom(|rounds| {
            let mut took = Duration::ZERO;
            for _ in 0..rounds {
                let blobs: Vec<Vec<Bytes>> = (0..32)
                    .map(|_| (0..16).map(|_| fresh(4096)).collect())
                    .collect();
                let begun = Instant::now();
                runtime.block_on(async {
                    let writers = blobs.into_iter().map(|blobs| {
                        let store = store.clone();
                        tokio::spawn(async move {
                            for bytes in blobs {
                                put_bytes(&*store, bytes).await.unwrap();
                            }
                        })
                    });
                    for writer in writers.collect::<Vec<_>>() {
                        writer.await.unwrap();
                    }
                });
                took += begun.elapsed();
            }
            took
        });
    });
    group.throughput(Throughput::Elements(100));
    group.bench_function("put a batch of 100 of 4 KiB", |b| {
        b.iter_batched(
            || {
                (0..100)
                    .map(|_| Verified::of(fresh(4096)))
                    .collect::<Vec<_>>()
            },
            |blobs| {
                for response in runtime.block_on(store.put_batch(blobs)) {
                    response.unwrap();
                }
            },
            criterion::BatchSize::SmallInput,
        );
    });
    group.finish();
}

fn large(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir, Durability::Fsync);
    let mut group = c.benchmark_group("large");
    group.sample_size(10);
    group.throughput(Throughput::Bytes(64 << 20));
    group.bench_function("put 64 MiB", |b| {
        b.iter_batched(
            || {
                let bytes = fresh(64 << 20);
                (Digest::of(&bytes), bytes)
            },
            |(digest, mut rest)| {
                runtime.block_on(async {
                    let weir_core::blob::Put::Upload(mut upload) = store.put(digest).await.unwrap()
                    else {
                        panic!("present though never stored");
                    };
                    while !rest.is_empty() {
                        upload.write(rest.split_to(1 << 20)).await.unwrap();
                    }
                    upload.commit().await.unwrap();
                });
            },
            criterion::BatchSize::PerIteration,
        );
    });
    let digest = runtime
        .block_on(put_bytes(&*store, fresh(64 << 20)))
        .unwrap();
    group.bench_function("get 64 MiB", |b| {
        b.iter(|| {
            runtime.block_on(async {
                let stream = store.get(digest, ByteRange::ALL).await.unwrap();
                collect(stream).await.unwrap()
            })
        });
    });
    group.finish();
}

fn compressed(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir, Durability::Fsync);
    let mut group = c.benchmark_group("compressed");
    group.sample_size(10);
    for (name, len) in [("get 64 MiB", 64 << 20), ("get 300 KiB", 300 << 10)] {
        // Three random bits in each byte.
        let bytes: Bytes = fresh(len).iter().map(|byte| byte & 7).collect();
        let digest = runtime.block_on(put_bytes(&*store, bytes)).unwrap();
        runtime.block_on(store.compress_now()).unwrap();
        group.throughput(Throughput::Bytes(digest.size));
        group.bench_function(name, |b| {
            b.iter(|| {
                runtime.block_on(async {
                    let stream = store.get(digest, ByteRange::ALL).await.unwrap();
                    collect(stream).await.unwrap()
                })
            });
        });
    }
    group.finish();
}

fn million(c: &mut Criterion) {
    const BLOBS: u64 = 1_000_000;
    let runtime = Runtime::new().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir, Durability::Os);
    let mut digests = Vec::new();
    runtime.block_on(async {
        for batch in 0..BLOBS / 10_000 {
            let blobs: Vec<_> = (0..10_000u64)
                .map(|index| Verified::of((batch * 10_000 + index).to_le_bytes().to_vec().into()))
                .collect();
            digests.extend(blobs.iter().map(Verified::digest));
            for response in store.put_batch(blobs).await {
                response.unwrap();
            }
        }
    });
    store.close();
    drop(store);
    let before = resident_bytes();
    let begun = Instant::now();
    let store = open(&dir, Durability::Os);
    let took = begun.elapsed();
    assert_eq!(store.report().blobs, BLOBS);
    let grown = resident_bytes().saturating_sub(before);
    println!(
        "open with {BLOBS} blobs: {took:.3?}, {} bytes of memory a blob",
        grown / BLOBS
    );
    let mut group = c.benchmark_group("index");
    group.throughput(Throughput::Elements(10_000));
    let mut at = 0;
    group.bench_function("find 10,000 of 1,000,000", |b| {
        b.iter(|| {
            at = (at + 10_007) % (digests.len() - 10_000);
            let wanted = &digests[at..at + 10_000];
            runtime
                .block_on(store.find_missing(wanted, Lease::SHORT))
                .unwrap()
        });
    });
    group.finish();
    // Remove the checkpoint, so that the index is rebuilt from the segments.
    store.close();
    drop(store);
    std::fs::remove_file(dir.path().join("index.checkpoint")).unwrap();
    let begun = Instant::now();
    let store = open(&dir, Durability::Os);
    println!("open without a checkpoint: {:.3?}", begun.elapsed());
    assert_eq!(store.report().blobs, BLOBS);
}

/// Returns the resident memory of this process, read from `/proc/self/statm`.
fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages: u64 = statm.split(' ').nth(1).unwrap().parse().unwrap();
    pages * 4096
}

fn writes_into_a_full_store(_: &mut Criterion) {
    full::measure();
}

fn marks_of_a_retention_pass(_: &mut Criterion) {
    marks::measure();
}

criterion_group!(
    benches,
    writes_into_a_full_store,
    marks_of_a_retention_pass,
    machine,
    small,
    large,
    compressed,
    million
);
criterion_main!(benches);
