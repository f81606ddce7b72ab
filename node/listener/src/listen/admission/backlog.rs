//! Buffers the bytes of a slow client: the part of a request that has arrived, or the part of a
//! response that has not been read yet.
//!
//! The bytes stay in memory as long as memory can be reserved for them, and otherwise go to a
//! temporary file.

use std::{collections::VecDeque, io, mem, ops::Range, sync::Arc};

use bytes::{Bytes, BytesMut};
use weir_core::Error;

use super::{
    Limits, OWN_BYTES,
    calls::Call,
    memory_budget::{MemoryBudget, MemoryPermit, Overloaded, Share},
};
use crate::spool::{Spool, SpoolFile};

/// Pieces shorter than this are copied into one buffer, because each would keep alive the whole
/// buffer in which it arrived.
const SHORT_BYTES: usize = OWN_BYTES as usize / 2;

/// A FIFO queue of bytes, held in memory or in a temporary file.
pub struct Backlog {
    parts: VecDeque<Part>,
    /// The newest bytes, while there are too few of them to form a part.
    short: BytesMut,
    len: u64,
    share: Share,
    /// The reserved permit that covers the parts in memory.
    reserved: MemoryPermit,
    spool: Spool,
    /// The permit that covers the parts in the temporary file.
    spooled: MemoryPermit,
    file: Option<SpoolFile>,
    /// The working permit that was acquired because neither spare memory nor disk space was
    /// available.
    admitted: Option<MemoryPermit>,
}

enum Part {
    Memory(Bytes),
    File(Range<u64>),
}

impl Limits {
    /// Creates an empty backlog for the request of a call.
    pub fn backlog(&self, call: Option<&Arc<Call>>) -> Backlog {
        self.backlog_within(&self.requests, call)
    }

    pub(super) fn backlog_within(
        &self,
        budget: &MemoryBudget,
        call: Option<&Arc<Call>>,
    ) -> Backlog {
        let share = budget.share(call);
        Backlog {
            parts: VecDeque::new(),
            short: BytesMut::new(),
            len: 0,
            reserved: share.empty_reservation(),
            share,
            spool: self.spool.clone(),
            spooled: self.spooled.share(call).empty_reservation(),
            file: None,
            admitted: None,
        }
    }
}

impl Backlog {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends bytes of a request. If there is neither spare memory nor disk space for them, as a
    /// last resort it waits for the `working_bytes` that the whole request needs, and holds that
    /// memory at the client's pace.
    pub async fn push(&mut self, data: Bytes, working_bytes: u64) -> Result<(), Overloaded> {
        if !self.try_push(data).await {
            self.admitted = Some(self.share.acquire(working_bytes).await?);
        }
        Ok(())
    }

    /// Appends bytes. Returns `false` if they had to stay in memory that no permit covers.
    pub(super) async fn try_push(&mut self, data: Bytes) -> bool {
        self.len += data.len() as u64;
        if data.len() >= SHORT_BYTES {
            return self.store_short().await & self.store(data).await;
        }
        self.short.extend_from_slice(&data);
        self.short.len() < SHORT_BYTES || self.store_short().await
    }

    async fn store_short(&mut self) -> bool {
        let short = mem::take(&mut self.short);
        short.is_empty() || self.store(Bytes::copy_from_slice(&short)).await
    }

    async fn store(&mut self, data: Bytes) -> bool {
        let len = data.len() as u64;
        let is_covered = self.admitted.is_some() || self.reserved.try_grow(len);
        if !is_covered && self.spooled.try_grow(len) {
            match Box::pin(self.write(data.clone())).await {
                Ok(()) => return true,
                Err(error) => {
                    tracing::warn!(%error, "cannot write a temporary file for a slow client")
                }
            }
        }
        self.parts.push_back(Part::Memory(data));
        is_covered
    }

    async fn write(&mut self, data: Bytes) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(self.spool.create_for_client().await?),
        };
        let written = file.end()..file.end() + data.len() as u64;
        file.append(data).await?;
        match self.parts.back_mut() {
            Some(Part::File(last)) if last.end == written.start => last.end = written.end,
            _ => self.parts.push_back(Part::File(written)),
        }
        Ok(())
    }

    /// Takes the working permit that [`Self::push`] had to acquire, if any.
    pub fn take_permit(&mut self) -> Option<MemoryPermit> {
        self.admitted.take()
    }

    /// Waits for the working memory that is needed to process the request.
    pub async fn admit(&mut self, working_bytes: u64) -> Result<MemoryPermit, Overloaded> {
        match self.take_permit() {
            Some(permit) => Ok(permit),
            None => self.share.acquire(working_bytes).await,
        }
    }

    /// Removes and returns the oldest bytes, at most `limit` of them. Returns `None` if the backlog
    /// is empty.
    pub async fn pop(&mut self, limit: usize) -> Result<Option<Bytes>, Error> {
        if self.parts.is_empty() && !self.short.is_empty() {
            self.parts
                .push_back(Part::Memory(mem::take(&mut self.short).freeze()));
        }
        let (data, is_used_up) = match (self.parts.front_mut(), &self.file) {
            (Some(Part::Memory(data)), _) => {
                (data.split_to(limit.min(data.len())), data.is_empty())
            }
            (Some(Part::File(range)), Some(file)) => {
                let len = (range.end - range.start).min(limit as u64);
                let read = Box::pin(file.read(range.start, len as usize)).await;
                let data = read.map_err(|error| Error::io("read a temporary file", error))?;
                range.start += len;
                (data, range.is_empty())
            }
            _ => return Ok(None),
        };
        if is_used_up {
            self.parts.pop_front();
        }
        self.len -= data.len() as u64;
        Ok(Some(data))
    }

    /// Returns all bytes as one contiguous buffer. Call [`Self::admit`] first.
    pub async fn into_bytes(mut self) -> Result<Bytes, Error> {
        let first = self.pop(usize::MAX).await?.unwrap_or_default();
        if self.is_empty() {
            return Ok(first);
        }
        let mut all = BytesMut::with_capacity(first.len() + self.len as usize);
        all.extend_from_slice(&first);
        while let Some(data) = self.pop(usize::MAX).await? {
            all.extend_from_slice(&data);
        }
        Ok(all.freeze())
    }
}
