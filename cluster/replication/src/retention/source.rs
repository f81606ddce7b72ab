//! Provides the retention rules that this node applied last, and the leases that they grant.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use weir_core::blob::Lease;
use weir_metadata::{ClusterState, Document, Ref, RefFlags, RefKey};

use super::rules::Rules;

/// Parses the retention rules in the cluster state, and caches them until they change. Clones share
/// the cache.
#[derive(Clone)]
pub struct RulesSource {
    state: watch::Receiver<Arc<ClusterState>>,
    /// The parsed rules and their source document. The whole document is compared, because after a
    /// reload from the leader the same revision may have a different text. A blocking mutex, held
    /// only while a short document is parsed.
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

    /// Returns the current rules. If this version cannot parse them, the returned rules retain
    /// everything.
    #[must_use]
    pub fn rules(&self) -> Arc<Rules> {
        let state = self.state.borrow();
        let document = &state.retention.rules;
        let mut read = self.read.lock();
        if read.0 != *document {
            let rules = Rules::parse(&document.text).unwrap_or_else(|error| {
                tracing::error!(%error, "the retention rules cannot be read; all refs are retained");
                Rules::keeping_all()
            });
            *read = (document.clone(), Arc::new(rules));
        }
        Arc::clone(&read.1)
    }

    /// Returns the lease that a push or fetch grants to a ref's closure. This is the normal lease
    /// for any use, plus the next retention pass's mark if a rule or pin retains the ref and it is
    /// not archived. For a fetch, `found` is the stored ref.
    #[must_use]
    pub fn lease(&self, key: &RefKey, found: Option<&Ref>) -> Lease {
        let is_pinned = found.is_some_and(Ref::has_pins);
        let flags = found.map_or(RefFlags::empty(), |found| found.flags);
        let is_retained = is_pinned || self.rules().keep_new_with(key, flags);
        let state = self.state.borrow();
        let is_retained =
            is_retained && !found.is_some_and(|found| state.leaves_to_archive(key, found));
        Lease {
            pass: if is_retained {
                state.retention.next_pass()
            } else {
                0
            },
            ..Lease::of(state.settings.lease_seconds)
        }
    }
}
