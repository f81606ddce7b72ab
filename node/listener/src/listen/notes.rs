//! What a handler reports about its call, for `weir tail` and the build log.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use weir_proto::cluster::{BuildEntry, Rebuild};

/// What a handler reports about one call. The notes are read when the call ends.
#[derive(Default, Debug)]
pub struct CallNotes {
    received_bytes: AtomicU64,
    noted: Mutex<Noted>,
}

/// The facts that a handler has recorded in its [`CallNotes`].
#[derive(Default, Debug)]
pub struct Noted {
    pub instance: Option<String>,
    /// The call's last lookup, or its push.
    pub entry: Option<BuildEntry>,
    /// `true` for the empty request with which BuildStream tests a server when it starts.
    pub is_probe: bool,
    /// `true` for the lookup with which BuildStream finds out whether it needs to push.
    pub precedes_push: bool,
    pub rebuild: Option<Box<Rebuild>>,
    pub received_bytes: u64,
}

impl CallNotes {
    pub(crate) fn write(&self, change: impl FnOnce(&mut Noted)) {
        change(&mut self.noted.lock());
    }

    pub(super) fn add_received(&self, bytes: u64) {
        self.received_bytes.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn take(&self) -> Noted {
        Noted {
            received_bytes: self.received_bytes.load(Relaxed),
            ..std::mem::take(&mut self.noted.lock())
        }
    }
}
