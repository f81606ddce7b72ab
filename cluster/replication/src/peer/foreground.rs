//! Foreground load: a count of the requests served for clients.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// Number of client requests served on this node, also for gateways elsewhere.
/// Repair slows down while it grows. Clones share the count.
#[derive(Clone, Default, Debug)]
pub struct Foreground(Arc<AtomicU64>);

impl Foreground {
    /// Counts one request.
    pub fn bump(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    #[must_use]
    pub fn requests(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
