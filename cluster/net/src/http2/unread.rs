//! Backpressure on clients that send data faster than their requests consume it.
//!
//! Flow control alone would let every stream of every connection hold a full window. Instead, each
//! connection's unread bytes are charged to a shared budget, and the connection is not read while
//! it holds more than remains free. This cannot deadlock, because no request waits for memory that
//! a client holds.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    task::Context,
};

use super::{ClientLink, WindowBudget, receiving::Receiving};

/// Number of unread bytes that a connection may always hold, even if the budget is exhausted.
const MIN_ALLOWANCE_BYTES: u64 = 16 << 10;

/// Tracks one connection's unread bytes, and charges them to the shared budget.
pub(super) struct Unread {
    budget: WindowBudget,
    receiving: Arc<Receiving>,
    held: u64,
    /// Maximum number of bytes that may be read before the unread bytes are counted again.
    step: u64,
}

impl Unread {
    pub(super) fn new(link: &ClientLink, receiving: &Arc<Receiving>) -> Option<Self> {
        let budget = link.unread.clone()?;
        receiving
            .read_allowance
            .store(MIN_ALLOWANCE_BYTES as usize, SeqCst);
        Some(Self {
            budget,
            receiving: Arc::clone(receiving),
            held: 0,
            step: 4 * link.buffer_bytes(256 << 10) as u64,
        })
    }

    /// Counts the unread bytes, and decides how many more may be read. Must be called after every
    /// poll of the connection.
    pub(super) fn count(&mut self, context: &mut Context<'_>) {
        let receiving = &self.receiving;
        receiving.task.register(context.waker());
        let was_stopped = receiving.read_allowance.load(SeqCst) == 0;
        let waiting = receiving.waiting_bytes();
        let free = self.budget.replace(self.held, waiting);
        self.held = waiting;
        let read_allowance = (free.saturating_sub(waiting) / 2).clamp(0, self.step);
        let read_allowance = read_allowance.max(MIN_ALLOWANCE_BYTES.saturating_sub(waiting));
        receiving
            .read_allowance
            .store(read_allowance as usize, SeqCst);
        // Requests wake the task only while reading is stopped, so poll again whenever that state
        // changes.
        if was_stopped != (read_allowance == 0) {
            context.waker().wake_by_ref();
        }
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.budget.replace(self.held, 0);
    }
}
