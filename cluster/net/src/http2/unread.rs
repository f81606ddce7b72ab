//! Backpressure on a client whose bytes wait for their requests.
//!
//! Flow control alone would let each stream of each connection hold a whole window. So a connection
//! pays for the bytes that really wait, and is not read while it holds more than the others have
//! left. That cannot deadlock, because no request waits for memory that a client holds.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    task::Context,
};

use super::{ClientLink, WindowBudget, receiving::Receiving};

/// Bytes that may wait whatever the others hold.
const FREE_BYTES: u64 = 16 << 10;

/// The part of the budget that one connection holds.
pub(super) struct Unread {
    budget: WindowBudget,
    receiving: Arc<Receiving>,
    held: u64,
    /// Most bytes between two counts.
    step: u64,
}

impl Unread {
    pub(super) fn new(link: &ClientLink, receiving: &Arc<Receiving>) -> Option<Self> {
        let budget = link.unread.clone()?;
        receiving.may_read.store(FREE_BYTES as usize, SeqCst);
        Some(Self {
            budget,
            receiving: Arc::clone(receiving),
            held: 0,
            step: 4 * link.buffer_bytes(256 << 10) as u64,
        })
    }

    /// Counts the waiting bytes, and decides how many more may be read. Call it each time after
    /// polling the connection.
    pub(super) fn count(&mut self, context: &mut Context<'_>) {
        let receiving = &self.receiving;
        receiving.task.register(context.waker());
        let was_stopped = receiving.may_read.load(SeqCst) == 0;
        let waiting = receiving.waiting_bytes();
        let free = self.budget.replace(self.held, waiting);
        self.held = waiting;
        let may_read = (free.saturating_sub(waiting) / 2).clamp(0, self.step);
        let may_read = may_read.max(FREE_BYTES.saturating_sub(waiting));
        receiving.may_read.store(may_read as usize, SeqCst);
        // A request that takes bytes wakes the task only once it is stopped, so it looks again.
        if was_stopped != (may_read == 0) {
            context.waker().wake_by_ref();
        }
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.budget.replace(self.held, 0);
    }
}
