//! ByteStream reads from an upstream, which resume after an interruption.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Streaming;
use weir_core::Digest;
use weir_net::retry::Retries;
use weir_proto::bytestream::ReadResponse;
use weir_service::sources::{SourceError, SourceStream};

use super::{
    failure::{Failure, Kind},
    instance::RemoteInstance,
};

/// Largest buffer that a [`SourceStream`] yields.
const BUFFER_BYTES: usize = 1 << 20;

/// Most consecutive messages without data. An endless series of them would never stall.
const MAX_EMPTY_MESSAGES: usize = 16;

/// Starts a read, and waits for its first bytes: only they show that the blob exists.
pub(super) async fn open(
    remote: RemoteInstance,
    blob: Digest,
) -> Result<SourceStream, SourceError> {
    if blob.size == 0 {
        return Ok(stream::empty().boxed());
    }
    let turn = Arc::clone(&remote.client.streams).acquire_owned().await;
    let turn = turn.expect("the semaphore is never closed");
    let started = remote.use_storage(start(&remote, blob, None)).await;
    let (messages, first) = started.map_err(|failure| failure.for_blob(blob))?;
    let reader = Reader {
        remote,
        blob,
        messages,
        unread: first,
        offset: 0,
        resumes: Retries::STANDARD,
        _turn: turn,
    };
    let buffers = stream::try_unfold(reader, |mut reader| async move {
        match reader.next().await {
            Ok(buffer) => Ok(buffer.map(|buffer| (buffer, reader))),
            Err(failure) if !failure.is_outage() => Err(failure.for_blob(reader.blob)),
            Err(failure) => Err(reader.remote.report_bad_blob(reader.blob, &failure.cause)),
        }
    });
    Ok(buffers.boxed())
}

struct Reader {
    remote: RemoteInstance,
    blob: Digest,
    messages: Streaming<ReadResponse>,
    /// Bytes that have been received and not returned, and their offset in the blob.
    unread: Bytes,
    offset: u64,
    resumes: Retries,
    _turn: OwnedSemaphorePermit,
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
        let (client, size) = (&self.remote.client, buffer.len() as u64);
        self.offset += size;
        client.counts.bytes.inc_by(size);
        client.rate.admit(size).await;
        Ok(Some(buffer))
    }

    async fn receive_or_resume(&mut self) -> Result<Bytes, Failure> {
        let mut received = receive(&mut self.messages, self.blob.size - self.offset).await;
        while matches!(&received, Err(failure) if failure.kind == Kind::Interrupted)
            && self.resumes.pause().await
        {
            let started = start(&self.remote, self.blob, Some(self.offset)).await;
            received = started.map(|(messages, first)| {
                self.messages = messages;
                first
            });
        }
        received
    }
}

/// Calls Read, from the start or to resume at an offset, and returns the stream with its first bytes.
async fn start(
    remote: &RemoteInstance,
    blob: Digest,
    resume_at: Option<u64>,
) -> Result<(Streaming<ReadResponse>, Bytes), Failure> {
    let offset = resume_at.unwrap_or(0);
    remote.client.counts.blob_requests.inc();
    let call = remote
        .client
        .storage
        .call(remote, blob.space, |client| async move {
            match resume_at {
                // The reader has retries of its own.
                Some(_) => client.without_retries().read(blob, offset).await,
                None => client.read(blob, offset).await,
            }
        });
    let mut messages = call.await?;
    let first = receive(&mut messages, blob.size - offset).await?;
    Ok((messages, first))
}

/// The next bytes of a stream that has to end after exactly `remaining` more.
async fn receive(messages: &mut Streaming<ReadResponse>, remaining: u64) -> Result<Bytes, Failure> {
    let data = next_data(messages).await?;
    let data = data.ok_or_else(|| Failure::malformed("fewer bytes than the digest has"))?;
    let size = data.len() as u64;
    // An error after the last byte does no harm, since the caller verifies the hash.
    if size > remaining || (size == remaining && matches!(next_data(messages).await, Ok(Some(_)))) {
        return Err(Failure::malformed("more bytes than the digest has"));
    }
    Ok(data)
}

async fn next_data(messages: &mut Streaming<ReadResponse>) -> Result<Option<Bytes>, Failure> {
    for _ in 0..=MAX_EMPTY_MESSAGES {
        match messages.message().await? {
            Some(message) if message.data.is_empty() => {}
            message => return Ok(message.map(|message| message.data)),
        }
    }
    Err(Failure::malformed("messages without data"))
}
