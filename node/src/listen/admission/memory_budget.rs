//! Memory budget that all calls share.

use std::{
    collections::HashMap,
    iter,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use super::calls::holder_of;
use crate::listen::{caller::Caller, quota::Holder};

/// Part of a budget that one caller has to leave to the others: an eighth, by default enough for
/// two of the largest messages. More would slow a build farm that has one token.
const LEFT_TO_OTHERS: u64 = 8;

/// Least share of a caller: a smaller budget has too few messages to divide them.
const LEAST_SHARE_BYTES: u64 = 64 << 20;

/// A limited number of bytes, handed out as permits.
pub(crate) struct MemoryBudget {
    free: Arc<Semaphore>,
    bytes: u64,
    /// Bytes of memory for each byte of a message.
    copies: u64,
    patience: Duration,
    /// A blocking mutex: held to find or add a share.
    shares: Mutex<HashMap<Holder, Weak<Semaphore>>>,
}

/// What one caller may still take of a budget. Its calls wait for that first, and so in nobody
/// else's way.
pub(crate) type Share = Arc<Semaphore>;

/// The error of a call that waited too long for memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "this node holds {limit_bytes} bytes of requests, its limit (api.memory_bytes); \
     try again in a second, or on another node"
)]
pub(crate) struct Overloaded {
    pub(crate) limit_bytes: u64,
}

/// A part of a [`MemoryBudget`]; returned when dropped.
pub(crate) struct MemoryPermit {
    permit: OwnedSemaphorePermit,
    of_share: Option<OwnedSemaphorePermit>,
    copies: u64,
}

impl MemoryPermit {
    /// Returns the part beyond `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: u64) {
        let keep = usize::try_from(bytes.saturating_mul(self.copies)).unwrap_or(usize::MAX);
        for permit in iter::once(&mut self.permit).chain(&mut self.of_share) {
            let more = permit.num_permits().saturating_sub(keep);
            drop(permit.split(more));
        }
    }
}

impl MemoryBudget {
    /// A budget of at most 4 GiB, since permits are counted in u32.
    pub(super) fn new(bytes: u64, copies: u64, patience: Duration) -> Self {
        let bytes = bytes.min(u64::from(u32::MAX));
        Self {
            free: Arc::new(Semaphore::new(bytes as usize)),
            bytes,
            copies,
            patience,
            shares: Mutex::default(),
        }
    }

    /// The share of a caller, the same for all its calls.
    pub(super) fn share(&self, holder: Holder) -> Share {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(&holder).and_then(Weak::upgrade) {
            return share;
        }
        // As rarely as the table grows.
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| share.strong_count() > 0);
        }
        let share = Arc::new(Semaphore::new(self.share_bytes() as usize));
        shares.insert(holder, Arc::downgrade(&share));
        share
    }

    /// The same for the sender of a call.
    pub(crate) fn share_of(&self, caller: &Caller) -> Share {
        self.share(holder_of(Some(caller.connection())))
    }

    fn share_bytes(&self) -> u32 {
        LEAST_SHARE_BYTES.max(self.bytes - self.bytes / LEFT_TO_OTHERS) as u32
    }

    /// A permit for `bytes`, or a future that waits for it. A request for more than the
    /// share of a caller takes that much, so no two of them run at once.
    pub(crate) fn try_acquire(
        &self,
        bytes: u64,
    ) -> Result<MemoryPermit, BoxFuture<'static, Result<MemoryPermit, Overloaded>>> {
        self.try_acquire_within(None, bytes)
    }

    /// The same within the share of a caller.
    pub(crate) fn try_acquire_within(
        &self,
        share: Option<&Share>,
        bytes: u64,
    ) -> Result<MemoryPermit, BoxFuture<'static, Result<MemoryPermit, Overloaded>>> {
        let most = self.bytes.min(u64::from(self.share_bytes()));
        let permits = bytes.saturating_mul(self.copies).min(most) as u32;
        let of_share = share.map(|share| share.clone().try_acquire_many_owned(permits));
        if let Ok(of_share) = of_share.transpose()
            && let Ok(permit) = self.free.clone().try_acquire_many_owned(permits)
        {
            return Ok(MemoryPermit {
                permit,
                of_share,
                copies: self.copies,
            });
        }
        let (free, limit_bytes, patience) = (self.free.clone(), self.bytes, self.patience);
        let (share, copies) = (share.cloned(), self.copies);
        Err(Box::pin(async move {
            let wait = async {
                let of_share = match share {
                    Some(share) => Some(share.acquire_many_owned(permits).await?),
                    None => None,
                };
                let permit = free.acquire_many_owned(permits).await?;
                Ok::<_, AcquireError>(MemoryPermit {
                    permit,
                    of_share,
                    copies,
                })
            };
            match tokio::time::timeout(patience, wait).await {
                Ok(Ok(permit)) => Ok(permit),
                Ok(Err(_)) | Err(_) => Err(Overloaded { limit_bytes }),
            }
        }))
    }

    /// Waits for a permit for `bytes`.
    pub(crate) async fn acquire(&self, bytes: u64) -> Result<MemoryPermit, Overloaded> {
        match self.try_acquire(bytes) {
            Ok(permit) => Ok(permit),
            Err(wait) => wait.await,
        }
    }

    /// The same within the share of a caller: for memory that is held until the caller reads.
    pub(crate) async fn acquire_within(
        &self,
        share: &Share,
        bytes: u64,
    ) -> Result<MemoryPermit, Overloaded> {
        match self.try_acquire_within(Some(share), bytes) {
            Ok(permit) => Ok(permit),
            Err(wait) => wait.await,
        }
    }

    /// The same for a call that needs one permit only.
    pub(crate) async fn acquire_for(
        &self,
        caller: &Caller,
        bytes: u64,
    ) -> Result<MemoryPermit, Overloaded> {
        self.acquire_within(&self.share_of(caller), bytes).await
    }
}
