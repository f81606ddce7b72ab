//! Memory permit of one call's request.

use parking_lot::Mutex;

use super::{COPIES, memory_budget::MemoryPermit};

/// Bytes of covered messages beside their data: names and offsets.
const OVERHEAD_BYTES: u64 = 16 << 10;

/// The part of the request budget that a call holds. Each message takes a new permit,
/// unless the current one [covers](Self::cover) the next messages, too. Returned when both
/// the body and the call are gone.
#[derive(Default)]
pub struct CallMemory(
    // A blocking mutex: held to swap what is in it.
    Mutex<Held>,
);

#[derive(Default)]
struct Held {
    permit: Option<MemoryPermit>,
    /// Length of the messages that the permit was taken for.
    begun: u64,
    /// Further messages up to this length need no permit.
    covered: u64,
}

impl CallMemory {
    /// Keeps a permit for `bytes`; further messages need none until it is
    /// [released](Self::release). For uploads that are buffered in memory: if they waited
    /// half-way for memory that other waiting uploads hold, none would go on. Only a
    /// message that is many times as long takes a larger one.
    pub fn cover(&self, bytes: u64) {
        let mut held = self.0.lock();
        // The next message may have begun in the frame of the first.
        let bytes = bytes.max(held.begun / COPIES);
        if let Some(permit) = &mut held.permit {
            permit.shrink_to(bytes);
            held.covered = bytes.saturating_mul(COPIES).saturating_add(OVERHEAD_BYTES);
        }
    }

    /// Returns the permit, as the bytes were sent. The next message takes a new one.
    pub fn release(&self) {
        *self.0.lock() = Held::default();
    }

    pub(super) fn is_held(&self) -> bool {
        self.0.lock().permit.is_some()
    }

    pub(super) fn covers(&self, bytes: u64) -> bool {
        bytes <= self.0.lock().covered
    }

    /// Returns the permit, before one is taken for messages of `bytes` that it does not cover.
    pub(super) fn begin(&self, bytes: u64) {
        let mut held = self.0.lock();
        held.permit = None;
        held.begun = bytes;
    }

    pub(super) fn set(&self, permit: MemoryPermit) {
        self.0.lock().permit = Some(permit);
    }
}
