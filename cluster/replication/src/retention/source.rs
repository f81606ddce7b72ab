//! The retention rules that this node has applied last, and the leases that they grant.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use weir_core::blob::Lease;
use weir_state::{ClusterState, Document, Ref, RefFlags, RefKey};

use super::rules::Rules;

/// Reads the rules of the agreed state, again when they change. Clones share them.
#[derive(Clone)]
pub struct RulesSource {
    state: watch::Receiver<Arc<ClusterState>>,
    /// With their document: after a reload from the leader, a revision may have another text. A blocking mutex: held to read a document, which
    /// is short.
    read: Arc<Mutex<(Document, Arc<Rules>)>>,
}

impl RulesSource {
    #[must_use]
    pub fn new(state: watch::Receiver<Arc<ClusterState>>) -> Self {
        Self {
            state,
            read: Arc::default(),
        }
    }

    /// The current rules. If this version cannot read them, they keep everything.
    #[must_use]
    pub fn rules(&self) -> Arc<Rules> {
        let state = self.state.borrow();
        let document = &state.retention.rules;
        let mut read = self.read.lock();
        if read.0 != *document {
            let rules = Rules::parse(&document.text).unwrap_or_else(|error| {
                tracing::error!(%error, "the retention rules cannot be read; everything is kept");
                Rules::keeping_all()
            });
            *read = (document.clone(), Arc::new(rules));
        }
        Arc::clone(&read.1)
    }

    /// The lease that a push or a fetch grants the closure of a ref: that of any use and, if a
    /// rule or a pin keeps the ref and it is not archived, the mark of the next retention pass.
    /// `found` is the ref that is fetched.
    #[must_use]
    pub fn lease(&self, key: &RefKey, found: Option<&Ref>) -> Lease {
        let is_pinned = found.is_some_and(Ref::has_pins);
        let flags = found.map_or(RefFlags::empty(), |found| found.flags);
        let is_kept = is_pinned || self.rules().keep_new_with(key, flags);
        let state = self.state.borrow();
        let is_kept = is_kept && !found.is_some_and(|found| state.relies_on_archive(key, found));
        Lease {
            seconds: state.settings.lease_seconds,
            pass: if is_kept {
                state.retention.next_pass()
            } else {
                0
            },
        }
    }
}
