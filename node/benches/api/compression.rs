//! Benchmark of compressed reads and writes beside plain ones, in processor time.
//!
//! It is the time of the whole process: that of the server, with hashing and a store in memory,
//! and that of a client that neither compresses nor decompresses.

use std::{fs, path::Path, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use criterion::{Criterion, Throughput};
use futures::stream;
use prost::Message;
use tokio::runtime::Runtime;
use tonic::{client::Grpc, transport::Channel};
use weir_cluster::{
    BlobHash, Digest, Error,
    blob::{
        BlobStore, BlobStream, ByteRange, Lease, Put, STREAM_BUFFER_BYTES, Stage, Upload, Verified,
    },
};
use weir_proto::bytestream::{ReadRequest, WriteRequest};

use super::{Raw, call, serve};

/// Bytes of a blob.
const BLOB_BYTES: usize = 64 << 20;

/// Has one blob, and forgets others when it has hashed them.
struct OneBlob(Digest, Bytes);

#[async_trait]
impl BlobStore for OneBlob {
    async fn find_missing(&self, _: &[Digest], _: Lease) -> Result<Vec<u32>, Error> {
        Ok(Vec::new())
    }

    async fn size_of(&self, _: BlobHash) -> Result<Option<u64>, Error> {
        Ok(Some(self.0.size))
    }

    async fn get(&self, _: Digest, _: ByteRange) -> Result<BlobStream, Error> {
        let mut rest = self.1.clone();
        Ok(Box::pin(stream::iter(std::iter::from_fn(move || {
            let block = rest.split_to(rest.len().min(STREAM_BUFFER_BYTES));
            (!block.is_empty()).then_some(Ok(block))
        }))))
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        digests.iter().map(|_| Ok(self.1.clone())).collect()
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        Ok(Put::Upload(Box::new(Hashing(Stage::new(digest)))))
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        blobs.iter().map(|_| Ok(())).collect()
    }
}

struct Hashing(Stage);

#[async_trait]
impl Upload for Hashing {
    async fn write(&mut self, block: Bytes) -> Result<(), Error> {
        self.0.update(&block)
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        self.0.finish().map(drop)
    }
}

pub(super) fn all(c: &mut Criterion, runtime: &Runtime) {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for (kind, folder, ending) in [
        ("ELF", Path::new("/usr/lib"), ".so"),
        ("text", &sources, ".rs"),
    ] {
        let mut blob = Vec::new();
        collect(folder, ending, &mut blob);
        if !blob.is_empty() {
            // Repeated further apart than a compressor looks back.
            let blob = blob.into_iter().cycle().take(BLOB_BYTES).collect();
            measure(c, runtime, kind, &blob);
        }
    }
}

/// Processor time for each direction and form. The throughput is that of the blob.
fn measure(c: &mut Criterion, runtime: &Runtime, kind: &str, blob: &Bytes) {
    let digest = Digest::of(blob);
    let channel = runtime.block_on(serve(OneBlob(digest, blob.clone())));
    // The usual level of clients.
    let compressed = zstd::encode_all(&**blob, 3).expect("there is memory");
    let mut group = c.benchmark_group(format!("processor time, {kind}"));
    group.throughput(Throughput::Bytes(digest.size));
    for (form, sent) in [
        ("blobs", blob),
        ("compressed-blobs/zstd", &compressed.into()),
    ] {
        let request = ReadRequest {
            resource_name: format!("{form}/{digest}"),
            ..Default::default()
        };
        let request = Bytes::from(request.encode_to_vec());
        let read = || {
            let path = "/google.bytestream.ByteStream/Read".into();
            runtime.block_on(call(channel.clone(), path, request.clone()))
        };
        group.bench_function(format!("read {form}"), |b| {
            b.iter_custom(|times| time(times, read));
        });
        let messages = upload(&format!("uploads/u/{form}/{digest}"), sent);
        let write = || runtime.block_on(write(&channel, messages.clone()));
        group.bench_function(format!("write {form}"), |b| {
            b.iter_custom(|times| time(times, write));
        });
    }
    group.finish();
}

/// The messages of an upload.
fn upload(name: &str, sent: &Bytes) -> Vec<Bytes> {
    let mut offset = 0;
    let messages = sent.chunks(STREAM_BUFFER_BYTES).map(|block| {
        let message = WriteRequest {
            resource_name: name.into(),
            write_offset: offset as i64,
            finish_write: offset + block.len() == sent.len(),
            data: sent.slice_ref(block),
        };
        offset += block.len();
        message.encode_to_vec().into()
    });
    messages.collect()
}

async fn write(channel: &Channel, messages: Vec<Bytes>) {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.expect("connected");
    let path = "/google.bytestream.ByteStream/Write".parse();
    let request = tonic::Request::new(stream::iter(messages));
    let response = grpc.client_streaming(request, path.expect("a good path"), Raw);
    response.await.expect("stored");
}

fn time<T>(times: u64, work: impl Fn() -> T) -> Duration {
    let start = processor_time();
    for _ in 0..times {
        work();
    }
    processor_time() - start
}

/// The processor time of this process so far.
fn processor_time() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").expect("this is Linux");
    let (_, fields) = stat.rsplit_once(')').expect("a name in brackets");
    // In user mode and in the kernel, in hundredths of a second (proc(5), 14 and 15).
    let times = fields.split_whitespace().skip(11).take(2);
    let ticks = times.map(|time| time.parse::<u64>().expect("a number"));
    Duration::from_millis(10 * ticks.sum::<u64>())
}

/// Appends files with this ending in their names until there is enough.
fn collect(folder: &Path, ending: &str, blob: &mut Vec<u8>) {
    let Ok(entries) = fs::read_dir(folder) else {
        return;
    };
    let mut entries: Vec<_> = entries.flatten().collect();
    entries.sort_by_key(fs::DirEntry::path);
    for entry in entries {
        if blob.len() >= BLOB_BYTES {
            return;
        }
        let name = entry.file_name().to_string_lossy().into_owned();
        match entry.file_type() {
            Ok(kind) if kind.is_dir() && name != "target" => {
                collect(&entry.path(), ending, blob);
            }
            Ok(kind) if kind.is_file() && name.contains(ending) => {
                blob.extend(fs::read(entry.path()).unwrap_or_default());
            }
            _ => {}
        }
    }
}
