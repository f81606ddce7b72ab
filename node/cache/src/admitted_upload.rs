//! An upload that stays within the node's memory budget.
//!
//! The upload streams to the blob's owners if it can reserve the memory for that. Otherwise its
//! bytes wait in a backlog until the memory is available or the whole blob has arrived. The owners
//! are not contacted in the meantime.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use weir_core::{
    Digest, Error,
    blob::{BlobStore, Lease, Put, REPLAY_BYTES, SMALL_BLOB_BYTES, STREAM_BUFFER_BYTES, Upload},
};
use weir_listener::listen::{
    admission::{
        COPIES, Limits,
        backlog::Backlog,
        memory_budget::{MemoryPermit, Share},
    },
    caller::Caller,
};

use super::compression::{Decompressing, decoder_bytes};
use crate::demotion::Demotions;

/// The destination of an upload, and whether its bytes arrive compressed.
pub(super) struct Target {
    pub(super) store: Arc<dyn BlobStore>,
    pub(super) digest: Digest,
    pub(super) is_compressed: bool,
    pub(super) demotions: Option<Demotions>,
}

pub(super) struct AdmittedUpload {
    target: Target,
    share: Share,
    state: State,
}

enum State {
    Waiting(Box<Backlog>),
    Streaming {
        upload: Box<dyn Upload>,
        permit: MemoryPermit,
    },
    /// Another upload has stored the blob in the meantime.
    Present,
}

impl Target {
    /// Returns the memory needed to stream the upload: the bytes that the owners buffer or that are
    /// held for resending, plus the decoder if it is compressed.
    fn memory_bytes(&self) -> u64 {
        let size = self.digest.size;
        let decoder = if self.is_compressed {
            decoder_bytes(size)
        } else {
            0
        };
        size.saturating_mul(COPIES).min(REPLAY_BYTES as u64) + decoder
    }

    async fn open(&self, permit: MemoryPermit) -> Result<State, Error> {
        let Put::Upload(mut upload) = self.store.put(self.digest).await? else {
            return Ok(State::Present);
        };
        if self.is_compressed {
            upload = Box::new(Decompressing::new(self.digest, upload)?);
        }
        Ok(State::Streaming { upload, permit })
    }
}

impl AdmittedUpload {
    /// Begins an upload. Returns `None` if the blob is already present.
    pub(super) async fn begin(
        target: Target,
        lease: Lease,
        caller: &Caller,
        limits: &Limits,
    ) -> Result<Option<Self>, Error> {
        let share = limits.requests.share_of(caller);
        let state = match share.try_reserve(target.memory_bytes()) {
            Some(permit) => target.open(permit).await?,
            None if target
                .store
                .find_missing(&[target.digest], lease)
                .await?
                .is_empty() =>
            {
                State::Present
            }
            None => State::Waiting(Box::new(limits.backlog(caller.connection().call.as_ref()))),
        };
        Ok((!matches!(state, State::Present)).then(|| Self {
            target,
            share,
            state,
        }))
    }

    pub(super) fn is_streaming(&self) -> bool {
        matches!(self.state, State::Streaming { .. })
    }

    /// Replaces the stream of an upload that has not begun to write.
    pub(super) fn replace(&mut self, other: Box<dyn Upload>) {
        if let State::Streaming { upload, .. } = &mut self.state {
            *upload = other;
        }
    }

    /// Starts streaming to the owners, beginning with the bytes in the backlog.
    async fn catch_up(&mut self, permit: MemoryPermit) -> Result<(), Error> {
        let opened = self.target.open(permit).await?;
        let before = std::mem::replace(&mut self.state, opened);
        if let (State::Waiting(mut backlog), State::Streaming { upload, .. }) =
            (before, &mut self.state)
        {
            while let Some(data) = backlog.pop(STREAM_BUFFER_BYTES).await? {
                upload.write(data).await?;
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Upload for AdmittedUpload {
    async fn write(&mut self, buffer: Bytes) -> Result<(), Error> {
        let backlog = match &mut self.state {
            State::Streaming { upload, .. } => return upload.write(buffer).await,
            State::Present => return Ok(()),
            State::Waiting(backlog) => backlog,
        };
        let bytes = self.target.memory_bytes();
        backlog.push(buffer, bytes).await?;
        match backlog
            .take_permit()
            .or_else(|| self.share.try_reserve(bytes))
        {
            Some(permit) => Box::pin(self.catch_up(permit)).await,
            None => Ok(()),
        }
    }

    async fn commit(mut self: Box<Self>) -> Result<(), Error> {
        if let State::Waiting(backlog) = &mut self.state {
            let permit = backlog.admit(self.target.memory_bytes()).await;
            Box::pin(self.catch_up(permit?)).await?;
        }
        let State::Streaming { upload, permit } = self.state else {
            return Ok(());
        };
        // A small blob is written to disk only on commit, so it has to acquire its working memory
        // now.
        let size = self.target.digest.size;
        let _working_memory = if permit.is_reserved() && size <= SMALL_BLOB_BYTES {
            Some(self.share.acquire(size * COPIES).await?)
        } else {
            None
        };
        let Some(demotions) = self.target.demotions else {
            return upload.commit().await;
        };
        let chunks = upload.commit_with_new_chunks().await?;
        demotions.add(chunks.unwrap_or_else(|| vec![self.target.digest]));
        Ok(())
    }

    fn record_progress(&mut self, name: &str) -> bool {
        match &mut self.state {
            State::Streaming { upload, .. } => upload.record_progress(name),
            State::Waiting(_) | State::Present => false,
        }
    }
}
