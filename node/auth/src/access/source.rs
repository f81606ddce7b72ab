//! The access rules that this node has applied last.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use prometheus_client::metrics::counter::Counter;
use tokio::{sync::watch, time::timeout};
use weir_core::task::spawn;
use weir_state::ClusterState;

use super::Access;

/// Longest wait of a request for the rules of a node that has just been started for the
/// first time.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Gives each request the latest rules. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AccessSource {
    rules: watch::Receiver<Rules>,
    skipped: Counter,
}

/// The access rules as they are at the start of a request.
#[derive(Clone, Debug)]
pub struct AppliedAccess {
    pub rules: Arc<Access>,
    /// Counts uploads and pushes that were answered OK and not kept, as a rule says.
    pub skipped: Counter,
}

#[derive(Clone, Debug)]
enum Rules {
    /// This node does not know the cluster's state yet.
    Unknown,
    /// The document is not one for this version.
    Unreadable,
    Known(Arc<Access>),
}

impl AccessSource {
    /// Rules that never change.
    #[must_use]
    pub fn fixed(access: Access) -> Self {
        Self::new(watch::Sender::new(Rules::Known(Arc::new(access))).subscribe())
    }

    /// Follows the agreed state, for as long as it is published.
    #[must_use]
    pub fn follow(states: watch::Receiver<Arc<ClusterState>>) -> Self {
        Self::follow_with_key_cache(states, None)
    }

    /// The same, and keeps the keys that it fetches from issuers of tokens in a directory, so that
    /// they are known after a restart while an issuer is down.
    #[must_use]
    pub fn follow_with_key_cache(
        states: watch::Receiver<Arc<ClusterState>>,
        cache: Option<PathBuf>,
    ) -> Self {
        Self::of_node(states, cache, false)
    }

    /// Like [`Self::follow_with_key_cache`]. A private node denies anonymous callers under any rules.
    #[doc(hidden)]
    #[must_use]
    pub fn of_node(
        mut states: watch::Receiver<Arc<ClusterState>>,
        cache: Option<PathBuf>,
        is_private: bool,
    ) -> Self {
        let first = states.borrow_and_update().clone();
        // Not its revision: after a reload from the leader, that may have another text.
        let mut document = first.access.clone();
        let (sender, receiver) =
            watch::channel(read(&first, &Rules::Unknown, cache.as_deref(), is_private));
        spawn(async move {
            while states.changed().await.is_ok() {
                let state = states.borrow_and_update().clone();
                let is_known = !matches!(*sender.borrow(), Rules::Unknown);
                if is_known && state.access == document {
                    continue;
                }
                document = state.access.clone();
                let previous = sender.borrow().clone();
                sender.send_replace(read(&state, &previous, cache.as_deref(), is_private));
            }
        });
        Self::new(receiver)
    }

    fn new(rules: watch::Receiver<Rules>) -> Self {
        let skipped = Counter::default();
        Self { rules, skipped }
    }

    /// Counter of uploads and pushes that were answered OK and not kept.
    #[doc(hidden)]
    pub fn skipped(&self) -> Counter {
        self.skipped.clone()
    }

    /// The rules, if this node knows them and can read them.
    #[doc(hidden)]
    pub fn now(&self) -> Option<AppliedAccess> {
        match &*self.rules.borrow() {
            Rules::Known(rules) => Some(AppliedAccess {
                rules: Arc::clone(rules),
                skipped: self.skipped.clone(),
            }),
            Rules::Unknown | Rules::Unreadable => None,
        }
    }

    /// As [`Self::now`], after a wait for a node that does not know them yet.
    #[doc(hidden)]
    pub async fn soon(&self) -> Option<AppliedAccess> {
        let mut rules = self.rules.clone();
        let known = rules.wait_for(|rules| !matches!(rules, Rules::Unknown));
        drop(timeout(TIMEOUT, known).await);
        self.now()
    }
}

fn read(state: &ClusterState, previous: &Rules, cache: Option<&Path>, is_private: bool) -> Rules {
    if state.cluster.is_none() {
        return Rules::Unknown;
    }
    match Access::parse(&state.access.text) {
        Ok(mut access) => {
            let previous = match previous {
                Rules::Known(previous) => Some(&**previous),
                Rules::Unknown | Rules::Unreadable => None,
            };
            access.follow_keys(previous, cache);
            access.denies_anonymous = is_private;
            Rules::Known(Arc::new(access))
        }
        Err(error) => {
            tracing::error!(%error, "the access rules cannot be read; all requests are denied");
            Rules::Unreadable
        }
    }
}
