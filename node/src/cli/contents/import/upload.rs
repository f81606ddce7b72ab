//! Uploads the blob files that the cluster is missing.

use std::{
    collections::HashSet,
    fs::File,
    io::{self, Read},
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use weir_core::{Digest, task::spawn_blocking};
use weir_proto::{bytestream::WriteRequest, reapi::compressor::Value as Compressor};
use weir_reapi::{
    client::{Client, MAX_CALL_DIGESTS, is_interrupted},
    transfer::Features,
};

use super::{layout::BlobFile, totals::BlobTotals};
use crate::cli::shared::{
    connection::address::Address,
    errors::{RpcResult, no_client_port},
    terminal::note,
};

/// Maximum size in bytes of a blob that is uploaded in a batch. A batch is limited by
/// [`GROUP_BYTES`] and [`GROUP_BLOBS`].
const MAX_BATCHED_BLOB_BYTES: u64 = 1 << 20;
const GROUP_BYTES: u64 = 3 << 20;
const GROUP_BLOBS: usize = 500;

/// Maximum number of groups that are uploaded concurrently.
const MAX_CONCURRENT_GROUPS: usize = 8;

/// Number of uncompressed bytes in one message of a streamed upload.
const MESSAGE_BYTES: usize = 1 << 20;

/// The fastest regular Zstandard level, so that compression does not slow down uploads to a nearby
/// cluster.
const ZSTD_LEVEL: i32 = 1;

/// Iterator that groups blobs for upload: many small blobs together, or a large blob alone.
struct Groups<I: Iterator> {
    blobs: std::iter::Peekable<I>,
}

impl<I: Iterator<Item = io::Result<BlobFile>>> Iterator for Groups<I> {
    type Item = io::Result<Vec<BlobFile>>;

    fn next(&mut self) -> Option<Self::Item> {
        let first = match self.blobs.next()? {
            Ok(first) => first,
            Err(error) => return Some(Err(error)),
        };
        let mut bytes = first.digest.size;
        let mut group = vec![first];
        let is_small = bytes <= MAX_BATCHED_BLOB_BYTES;
        while is_small && group.len() < GROUP_BLOBS {
            let fits = |next: &io::Result<BlobFile>| {
                next.as_ref().is_ok_and(|next| {
                    next.digest.size <= MAX_BATCHED_BLOB_BYTES
                        && bytes + next.digest.size <= GROUP_BYTES
                })
            };
            match self.blobs.next_if(fits) {
                Some(Ok(next)) => {
                    bytes += next.digest.size;
                    group.push(next);
                }
                _ => break,
            }
        }
        Some(Ok(group))
    }
}

/// The outcome of an upload, or `None` if the file has been deleted in the meantime.
type Outcome = Option<Result<(), Status>>;

#[derive(Clone)]
pub(super) struct Uploader {
    pub(super) client: Client,
    pub(super) url: Address,
    /// The compression that the server accepts in batches, and in streams.
    batches: Compressor,
    streams: Compressor,
}

impl Uploader {
    pub(super) async fn new(client: Client, url: Address) -> Self {
        // Errors are ignored here, because the first real call reports them.
        let announced = client.clone().without_retries().capabilities().await.ok();
        let announced = announced.and_then(|response| response.into_inner().cache_capabilities);
        let features = Features::of(&announced.unwrap_or_default());
        let choose = |has_zstd| {
            if has_zstd {
                Compressor::Zstd
            } else {
                Compressor::Identity
            }
        };
        Self {
            client,
            url,
            batches: choose(features.has_zstd_batch_updates),
            streams: choose(features.has_zstd),
        }
    }

    /// Uploads the blobs that the cluster is missing, and adds all blobs to the totals.
    pub(super) async fn upload_all(
        &self,
        blobs: impl Iterator<Item = io::Result<BlobFile>>,
        sum: &mut BlobTotals,
        mut show_progress: impl FnMut(&BlobTotals),
    ) -> anyhow::Result<()> {
        let groups = stream::iter(Groups {
            blobs: blobs.peekable(),
        });
        let mut done = groups
            .map(async |group| self.upload(group?).await)
            .buffer_unordered(MAX_CONCURRENT_GROUPS);
        while let Some(more) = done.try_next().await? {
            sum.add(more);
            show_progress(sum);
        }
        Ok(())
    }

    /// Returns the blobs that the cluster is missing.
    pub(super) async fn find_missing(&self, blobs: &[Digest]) -> anyhow::Result<HashSet<Digest>> {
        let mut missing = HashSet::new();
        for blobs in blobs.chunks(MAX_CALL_DIGESTS) {
            let found = self.client.find_missing(blobs).await;
            missing.extend(found.if_unimplemented(no_client_port(&self.url))?);
        }
        Ok(missing)
    }

    /// Uploads the blobs of a group that the cluster is missing.
    async fn upload(&self, group: Vec<BlobFile>) -> anyhow::Result<BlobTotals> {
        let mut sum = BlobTotals {
            blobs: group.len() as u64,
            bytes: group.iter().map(|blob| blob.digest.size).sum(),
            ..BlobTotals::default()
        };
        let digests: Vec<_> = group.iter().map(|blob| blob.digest).collect();
        let missing = self.find_missing(&digests).await?;
        let is_missing = |blob: &BlobFile| missing.contains(&blob.digest);
        let group: Vec<BlobFile> = group.into_iter().filter(is_missing).collect();
        let outcomes = match &group[..] {
            [] => Vec::new(),
            [large] if large.digest.size > MAX_BATCHED_BLOB_BYTES => {
                vec![self.stream(large).await?]
            }
            _ => self.batch(&group).await?,
        };
        for (blob, outcome) in group.iter().zip(outcomes) {
            match outcome {
                None => {}
                Some(Ok(())) => {
                    sum.uploaded += 1;
                    sum.uploaded_bytes += blob.digest.size;
                }
                // The content of the file does not match the digest in its name.
                Some(Err(status)) if status.code() == Code::InvalidArgument => {
                    sum.damaged += 1;
                    note(&format!("{}: {}", blob.path.display(), status.message()));
                }
                Some(Err(status)) => return Err(status.into()),
            }
        }
        Ok(sum)
    }

    async fn batch(&self, group: &[BlobFile]) -> anyhow::Result<Vec<Outcome>> {
        let blobs = group.to_vec();
        let compressor = self.batches;
        let reading = spawn_blocking(move || {
            let mut encoder = zstd::bulk::Compressor::new(ZSTD_LEVEL)?;
            let mut encode = |digest, data: Vec<u8>| {
                let zstd = (compressor == Compressor::Zstd).then(|| encoder.compress(&data));
                Ok(
                    match zstd
                        .transpose()?
                        .filter(|compressed| compressed.len() < data.len())
                    {
                        Some(smaller) => (digest, smaller.into(), compressor),
                        None => (digest, data.into(), Compressor::Identity),
                    },
                )
            };
            let requests = blobs.iter().filter_map(|blob| {
                let mut data = Vec::new();
                match blob.open().and_then(|mut file| file.read_to_end(&mut data)) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                    Err(error) => Some(Err(error)),
                    Ok(_) => Some(encode(blob.digest, data)),
                }
            });
            requests.collect::<io::Result<Vec<_>>>()
        });
        let mut outcomes = self.client.write_encoded(&reading.await??).await?;
        Ok(group
            .iter()
            .map(|file| outcomes.remove(&file.digest))
            .collect())
    }

    async fn stream(&self, blob: &BlobFile) -> anyhow::Result<Outcome> {
        let is_transient = |result: &anyhow::Result<Outcome>| matches!(result, Ok(Some(written)) if is_interrupted(written));
        self.client
            .retries
            .clone()
            .run(|| self.stream_once(blob), is_transient)
            .await
    }

    async fn stream_once(&self, blob: &BlobFile) -> anyhow::Result<Outcome> {
        let compressor = self.streams;
        let name = self.client.encoded_upload_name(blob.digest, compressor);
        let (messages, received) = mpsc::channel(2);
        let blob = blob.clone();
        let reading = spawn_blocking(move || send(&blob, &name, compressor, &messages));
        let written = self.client.write(ReceiverStream::new(received)).await;
        match reading.await? {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // A broken pipe means that the call ended early. Its response has the reason.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
            _ => Ok(Some(written)),
        }
    }
}

impl BlobFile {
    /// Opens the file for reading the uncompressed content of the blob.
    fn open(&self) -> io::Result<Box<dyn Read>> {
        let file = File::open(&self.path)?;
        Ok(if self.is_compressed {
            Box::new(UntilDamage(zstd::Decoder::new(file)?))
        } else {
            Box::new(file)
        })
    }
}

/// A decoder that reports the end of the file where its input is damaged. The blob is then too
/// short, and the node rejects it like any other damaged blob.
struct UntilDamage<R>(R);

impl<R: Read> Read for UntilDamage<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer) {
            Err(error) if error.raw_os_error().is_none() => Ok(0),
            read => read,
        }
    }
}

/// Sends the messages of an upload.
fn send(
    blob: &BlobFile,
    name: &str,
    compressor: Compressor,
    messages: &mpsc::Sender<WriteRequest>,
) -> io::Result<()> {
    let mut file = blob.open()?;
    let mut encoder = zstd::bulk::Compressor::new(ZSTD_LEVEL)?;
    let mut offset = 0;
    let mut sent_bytes = 0;
    let mut is_first = true;
    while is_first || offset < blob.digest.size {
        let mut data = Vec::with_capacity(MESSAGE_BYTES);
        let read = Read::by_ref(&mut file).take(MESSAGE_BYTES as u64);
        let count = { read }.read_to_end(&mut data)? as u64;
        let end = offset + count;
        if compressor == Compressor::Zstd {
            data = encoder.compress(&data)?;
        }
        let write_offset = sent_bytes;
        sent_bytes += data.len() as i64;
        let message = WriteRequest {
            resource_name: if is_first { name.into() } else { String::new() },
            write_offset,
            // A file that is too short ends here, and is rejected.
            finish_write: end >= blob.digest.size || count == 0,
            data: Bytes::from(data),
        };
        let is_last = message.finish_write;
        let sent = messages.blocking_send(message);
        sent.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        if is_last {
            break;
        }
        (offset, is_first) = (end, false);
    }
    Ok(())
}
