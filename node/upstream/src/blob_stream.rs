//! ByteStream reads from an upstream, which are compressed if possible, and resume after an
//! interruption.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::{sync::OwnedSemaphorePermit, task::yield_now};
use tonic::Streaming;
use weir_cache::{
    compression::{Decoder, decoder_bytes},
    sources::{SourceError, SourceStream},
};
use weir_core::{Digest, blob::FRAME_BYTES, memory};
use weir_proto::{bytestream::ReadResponse, reapi::compressor::Value as Compressor};

use super::{
    failure::{Failure, Kind},
    instance::RemoteInstance,
};

/// Maximum size of a buffer that a [`SourceStream`] yields.
const BUFFER_BYTES: usize = 1 << 20;

/// Maximum number of consecutive messages without data. An endless series of them would never
/// trigger the stall timeout.
const MAX_EMPTY_MESSAGES: usize = 16;

/// Maximum number of times that one read is resumed. Each attempt has made some progress.
const MAX_RESUMES: usize = 32;

/// Returns the memory budget for the zstd decoders of one upstream, in MiB. When it is used up,
/// further streams are read uncompressed.
pub(super) fn decoder_mib() -> usize {
    memory::scaled(128).max(mib_to_decode(u64::MAX) as usize)
}

fn mib_to_decode(size: u64) -> u32 {
    decoder_bytes(size).div_ceil(1 << 20) as u32
}

/// Starts a read and waits for its first bytes, because only they prove that the blob exists.
pub(super) async fn open(
    remote: RemoteInstance,
    blob: Digest,
) -> Result<SourceStream, SourceError> {
    if blob.size == 0 {
        return Ok(stream::empty().boxed());
    }
    let has_zstd = remote.features().await?.has_zstd;
    let permit = Arc::clone(&remote.client.streams).acquire_owned().await;
    let permit = permit.expect("the semaphore is never closed");
    let memory = Arc::clone(&remote.client.decoder_mib);
    let mut memory = has_zstd
        .then(|| memory.try_acquire_many_owned(mib_to_decode(blob.size)).ok())
        .flatten();
    let mut started = Call::start(&remote, blob, 0, memory.is_some()).await;
    if started
        .as_ref()
        .is_err_and(|error| matches!(error.kind, Kind::Unsupported | Kind::Invalid))
        && memory.take().is_some()
    {
        remote.forget_features();
        started = Call::start(&remote, blob, 0, false).await;
    }
    let (call, first) = started.map_err(|failure| failure.for_blob(blob))?;
    let reader = Reader {
        remote,
        blob,
        call,
        unread: first,
        offset: 0,
        resumes: 0,
        decoder_memory: memory,
        _permit: permit,
    };
    let buffers = stream::try_unfold(reader, |mut reader| async move {
        match reader.next().await {
            Ok(buffer) => Ok(buffer.map(|buffer| (buffer, reader))),
            Err(failure) => Err(failure.for_blob(reader.blob)),
        }
    });
    Ok(buffers.boxed())
}

struct Reader {
    remote: RemoteInstance,
    blob: Digest,
    call: Call,
    /// The bytes that were received but not returned yet. `offset` is their position in the blob.
    unread: Bytes,
    offset: u64,
    resumes: usize,
    /// The permit for the decoder's memory, or `None` if the blob is read uncompressed.
    decoder_memory: Option<OwnedSemaphorePermit>,
    _permit: OwnedSemaphorePermit,
}

impl Reader {
    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.offset == self.blob.size {
            return Ok(None);
        }
        if self.unread.is_empty() {
            self.unread = self.receive_or_resume().await?;
        }
        let buffer = self.unread.split_to(self.unread.len().min(BUFFER_BYTES));
        self.offset += buffer.len() as u64;
        Ok(Some(buffer))
    }

    async fn receive_or_resume(&mut self) -> Result<Bytes, Failure> {
        let remote = &self.remote;
        let blob = &self.blob;
        let failure = match self.call.receive(remote).await {
            Ok(bytes) => return Ok(bytes),
            Err(failure) => failure,
        };
        if failure.kind != Kind::Interrupted || self.resumes == MAX_RESUMES {
            remote.client.storage.record(Err(&failure));
            remote.report_bad_blob(*blob, &failure.cause);
            return Err(failure);
        }
        self.resumes += 1;
        let is_compressed = self.decoder_memory.is_some();
        let (call, first) = Call::start(remote, *blob, self.offset, is_compressed).await?;
        self.call = call;
        Ok(first)
    }
}

/// One ByteStream Read call.
struct Call {
    messages: Streaming<ReadResponse>,
    /// The number of blob bytes that the call still has to deliver.
    remaining: u64,
    /// The decoder of a compressed stream, and the input that it has not consumed yet.
    decoder: Option<(Decoder, Bytes)>,
}

impl Call {
    /// Starts a Read call at `offset`, and returns the call with its first bytes.
    async fn start(
        remote: &RemoteInstance,
        blob: Digest,
        offset: u64,
        is_compressed: bool,
    ) -> Result<(Self, Bytes), Failure> {
        let attempt = || Self::attempt(remote, blob, offset, is_compressed);
        remote.use_storage(attempt).await
    }

    async fn attempt(
        remote: &RemoteInstance,
        blob: Digest,
        offset: u64,
        is_compressed: bool,
    ) -> Result<(Self, Bytes), Failure> {
        let remaining = blob.size - offset;
        let (compressor, decoder) = if is_compressed {
            let rest = Digest {
                size: remaining,
                ..blob
            };
            let decoder = Decoder::with_pieces(rest, FRAME_BYTES).map_err(Failure::malformed)?;
            (Compressor::Zstd, Some((decoder, Bytes::new())))
        } else {
            (Compressor::Identity, None)
        };
        remote.client.counts.blob_requests.inc();
        let storage = &remote.client.storage;
        let messages = storage.call(remote, blob.space, |client| async move {
            client.read_encoded(blob, offset, compressor).await
        });
        let mut call = Self {
            messages: messages.await?,
            remaining,
            decoder,
        };
        let first = call.receive(remote).await?;
        Ok((call, first))
    }

    /// Receives the next bytes of the blob, and checks that their total matches its size.
    async fn receive(&mut self, remote: &RemoteInstance) -> Result<Bytes, Failure> {
        let data = self.next_plain(remote).await?;
        let data = data.ok_or_else(|| Failure::malformed("fewer bytes than the digest's size"))?;
        let too_long = || Failure::malformed("more bytes than the digest's size");
        self.remaining = self
            .remaining
            .checked_sub(data.len() as u64)
            .ok_or_else(too_long)?;
        // An error after the last byte does no harm, since the caller verifies the hash.
        if self.remaining == 0 && matches!(self.next_plain(remote).await, Ok(Some(_))) {
            return Err(too_long());
        }
        Ok(data)
    }

    async fn next_plain(&mut self, remote: &RemoteInstance) -> Result<Option<Bytes>, Failure> {
        let Some((decoder, input)) = &mut self.decoder else {
            return next_data(&mut self.messages, remote).await;
        };
        loop {
            if let Some(piece) = decoder.next(input).map_err(Failure::malformed)? {
                yield_now().await;
                return Ok(Some(piece));
            }
            match next_data(&mut self.messages, remote).await? {
                Some(data) => *input = data,
                None => break,
            }
        }
        let last = self.decoder.take().map(|(decoder, _)| decoder.finish());
        let last = last.transpose().map_err(Failure::malformed)?;
        Ok(last.filter(|last| !last.is_empty()))
    }
}

/// Returns the data of the next message, after waiting for the rate limit.
async fn next_data(
    messages: &mut Streaming<ReadResponse>,
    remote: &RemoteInstance,
) -> Result<Option<Bytes>, Failure> {
    for _ in 0..=MAX_EMPTY_MESSAGES {
        let Some(ReadResponse { data }) = messages.message().await? else {
            return Ok(None);
        };
        if !data.is_empty() {
            remote.client.counts.bytes.inc_by(data.len() as u64);
            remote.admit(data.len() as u64).await;
            return Ok(Some(data));
        }
    }
    Err(Failure::malformed("messages without data"))
}
