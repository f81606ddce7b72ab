//! A limit on the bytes that are in memory for one purpose.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes that are taken from a [`Budget`] until this is dropped.
pub(crate) type Permit = OwnedSemaphorePermit;

#[derive(Clone)]
pub(crate) struct Budget {
    free: Arc<Semaphore>,
    total_bytes: u32,
}

impl Budget {
    pub(crate) fn new(total_bytes: u32) -> Self {
        let free = Arc::new(Semaphore::new(total_bytes as usize));
        Self { free, total_bytes }
    }

    /// Waits for this many bytes, or for the whole budget if that is smaller.
    pub(crate) async fn take(&self, bytes: u64) -> Permit {
        let permit = Arc::clone(&self.free).acquire_many_owned(self.clamp(bytes));
        permit.await.expect("the semaphore is never closed")
    }

    pub(crate) fn try_take(&self, bytes: u64) -> Option<Permit> {
        let permit = Arc::clone(&self.free).try_acquire_many_owned(self.clamp(bytes));
        permit.ok()
    }

    fn clamp(&self, bytes: u64) -> u32 {
        bytes.min(self.total_bytes.into()) as u32
    }
}
