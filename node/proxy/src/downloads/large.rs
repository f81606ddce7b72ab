//! Streams a blob from the cheapest source: its chunks, the disk, or the server. Whatever one
//! source fails to deliver comes from the server, from the same offset on.

use std::{future::ready, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream, stream::BoxStream};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use weir_cache::compression::decoded;
use weir_core::{
    Digest,
    blob::{Upload, batch_len},
    task::{AbortOnDrop, spawn},
};
use weir_net::retry::{Backoff, Retries};
use weir_proto::reapi::compressor::Value as Compressor;
use weir_reapi::client::{MAX_CALL_DIGESTS, is_interruption};

use super::{
    Reader,
    loads::{BATCH_BYTES, Confirm, Outcome},
};
use crate::{STREAM_BYTES, disk::in_time};

/// Number of batches of missing chunks that are requested ahead of the client. The rest of a
/// stream's memory is for the batches that are being read from the disk and sent.
const BATCHES_AHEAD: usize = (STREAM_BYTES / BATCH_BYTES) as usize - 4;

/// Time without progress after which a download that has begun is given up.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

/// The receiving end of a stream, and how far it has got.
struct Sink {
    buffers: mpsc::Sender<Result<Bytes, Status>>,
    offset: u64,
}

impl Sink {
    async fn send(&mut self, buffer: Bytes) {
        self.offset += buffer.len() as u64;
        // If the client has gone, this task is about to be cancelled.
        let _ = self.buffers.send(Ok(buffer)).await;
    }
}

impl Reader {
    /// Returns the bytes of a blob from `offset` on, for a client. An error is the server's own.
    pub(super) fn stream(
        &self,
        blob: Digest,
        offset: u64,
    ) -> BoxStream<'static, Result<Bytes, Status>> {
        let this = self.clone();
        let (buffers, received) = mpsc::channel(2);
        let task = AbortOnDrop(spawn(async move {
            let mut sink = Sink { buffers, offset };
            this.send_local(blob, &mut sink).await;
            if sink.offset < blob.size
                && let Err(status) = this.send_remote(blob, &mut sink).await
            {
                let _ = sink.buffers.send(Err(status)).await;
            }
        }));
        let received = ReceiverStream::new(received);
        received.inspect(move |_| _ = &task.0).boxed()
    }

    /// Sends as much as the loads and the disk deliver.
    async fn send_local(&self, blob: Digest, sink: &mut Sink) -> Option<()> {
        if self.is_small(&blob) {
            let bytes = self.read_small(&[blob]).await.pop()??;
            sink.send(bytes.slice(sink.offset as usize..)).await;
            return Some(());
        }
        match self.demand(&[blob]).await.pop()?.outcome().await {
            Outcome::Chunks(chunks) => self.send_chunks(&chunks, sink).await,
            Outcome::Stored => {
                let mut buffers = self.shared.disk.open(blob, sink.offset).await?;
                loop {
                    sink.send(in_time(buffers.next()).await?.ok()?).await;
                }
            }
            Outcome::Downloaded(_) | Outcome::Unchunked | Outcome::Failed => None,
        }
    }

    async fn send_chunks(&self, mut chunks: &[Digest], sink: &mut Sink) -> Option<()> {
        let mut skipped = sink.offset;
        while let Some((first, rest)) = chunks.split_first().filter(|pair| pair.0.size <= skipped) {
            (skipped, chunks) = (skipped - first.size, rest);
        }
        let stored = self.shared.disk.stored(chunks).await;
        // Only the missing chunks count towards a group, so that a long run of stored ones does not
        // leave the link idle.
        let groups = std::iter::from_fn(|| {
            let missing = |chunk: &Digest| {
                if stored.contains(chunk) {
                    0
                } else {
                    chunk.size
                }
            };
            let length = batch_len(
                chunks.iter().take(MAX_CALL_DIGESTS).map(missing),
                BATCH_BYTES,
            );
            chunks
                .split_off(..length)
                .filter(|digests| !digests.is_empty())
        });
        let loads = groups.map(|group| ready(self.start(group, &stored, Confirm::No)));
        let mut groups = stream::iter(loads).buffered(BATCHES_AHEAD).boxed();
        while let Some(loads) = groups.next().await {
            let mut rest = &loads[..];
            while !rest.is_empty() {
                let length = batch_len(rest.iter().map(|load| load.blob.size), BATCH_BYTES);
                let batch = rest.split_off(..length)?;
                self.claim(&Vec::from_iter(batch.iter().map(|load| load.blob)), 0);
                for bytes in self.finish(batch).await {
                    sink.send(bytes?.slice(std::mem::take(&mut skipped) as usize..))
                        .await;
                }
            }
        }
        Some(())
    }

    /// Streams the rest of a blob from the server, and resumes after interruptions.
    async fn send_remote(&self, blob: Digest, sink: &mut Sink) -> Result<(), Status> {
        let mut file = match sink.offset {
            0 => self.shared.disk.create(blob).await,
            _ => None,
        };
        let mut has_zstd = self.instance.features.has_zstd;
        let mut backoff = Backoff::up_to(Retries::MAX_PAUSE);
        // Until the first bytes have arrived, the client's own settings decide about retries.
        let mut deadline = (sink.offset > 0).then(|| Instant::now() + RESUME_TIMEOUT);
        loop {
            let start = sink.offset;
            // Some servers ignore the offset of a compressed read, and send the blob from its start.
            let is_compressed = has_zstd && (start == 0 || self.instance.is_weir);
            let Err(status) = self.send_call(blob, is_compressed, sink, &mut file).await else {
                if let Some(file) = file {
                    spawn(file.commit());
                }
                return Ok(());
            };
            if sink.offset > start {
                deadline = Some(Instant::now() + RESUME_TIMEOUT);
            }
            let is_rejected = matches!(status.code(), Code::Unimplemented | Code::InvalidArgument);
            if is_interruption(status.code()) && deadline.is_some_and(|time| Instant::now() < time)
            {
                sleep(backoff.next_pause()).await;
            } else if is_compressed && is_rejected {
                has_zstd = false;
            } else {
                return Err(status);
            }
        }
    }

    async fn send_call(
        &self,
        blob: Digest,
        is_compressed: bool,
        sink: &mut Sink,
        file: &mut Option<Box<dyn Upload>>,
    ) -> Result<(), Status> {
        let compressor = if is_compressed {
            Compressor::Zstd
        } else {
            Compressor::Identity
        };
        let messages = self
            .instance
            .client
            .read_encoded(blob, sink.offset, compressor);
        let data = messages.await?.map(|message| Ok(message?.data));
        let size = blob.size - sink.offset;
        let mut buffers = decoded(data, Digest { size, ..blob }, is_compressed);
        while let Some(buffer) = buffers.next().await.transpose()? {
            if let Some(open) = file {
                let written = in_time(async { open.write(buffer.clone()).await.ok() });
                if written.await.is_none() {
                    *file = None;
                }
            }
            sink.send(buffer).await;
        }
        Ok(())
    }
}
