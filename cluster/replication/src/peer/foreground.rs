//! Foreground load: a count of the requests served for clients.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// Counts the client requests served on this node, including those that arrive through other
/// gateways. Repair slows down while the count is increasing. Clones share the count.
#[derive(Clone, Default, Debug)]
pub struct Foreground(Arc<AtomicU64>);

impl Foreground {
    /// Counts one client request.
    pub(crate) fn bump(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    #[must_use]
    pub fn requests(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
