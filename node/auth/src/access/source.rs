//! Provides the latest access rules that this node has applied.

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

/// Maximum time that a request waits for a newly created node to receive the access rules.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Time within which a healthy node applies a token that another node has created.
const NEW_TOKEN_TIMEOUT: Duration = Duration::from_secs(1);

/// Provides the latest access rules to each request. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AccessSource {
    rules: watch::Receiver<Rules>,
    skipped: Counter,
}

/// A snapshot of the access rules, taken at the start of a request.
#[derive(Clone, Debug)]
pub struct AppliedAccess {
    pub rules: Arc<Access>,
    /// Counts the uploads and pushes that were acknowledged but discarded because of a `denied =
    /// "skip"` rule.
    pub skipped: Counter,
}

#[derive(Clone, Debug)]
enum Rules {
    /// This node does not know the cluster's state yet.
    Unknown,
    /// This version of Weir cannot parse the document.
    Unreadable,
    Known(Arc<Access>),
}

impl AccessSource {
    /// Creates a source whose rules never change.
    #[must_use]
    pub fn fixed(access: Access) -> Self {
        Self::new(watch::Sender::new(Rules::Known(Arc::new(access))).subscribe())
    }

    /// Creates a source that tracks the rules in the cluster state until the channel closes.
    #[must_use]
    pub fn follow(states: watch::Receiver<Arc<ClusterState>>) -> Self {
        Self::follow_with_key_cache(states, None)
    }

    /// Like `follow`, but also saves the keys fetched from token issuers in the directory `cache`,
    /// so that they are available after a restart while an issuer is down.
    #[must_use]
    pub fn follow_with_key_cache(
        states: watch::Receiver<Arc<ClusterState>>,
        cache: Option<PathBuf>,
    ) -> Self {
        Self::of_node(states, cache, false)
    }

    /// Like [`Self::follow_with_key_cache`]. A private node denies anonymous callers under any
    /// rules.
    #[must_use]
    pub fn of_node(
        mut states: watch::Receiver<Arc<ClusterState>>,
        cache: Option<PathBuf>,
        is_private: bool,
    ) -> Self {
        let first = states.borrow_and_update().clone();
        // Compare the whole document, not its revision: after a reload from the leader, the same
        // revision may have different text.
        let mut known = Arc::clone(&first);
        let (sender, receiver) =
            watch::channel(read(&first, &Rules::Unknown, cache.as_deref(), is_private));
        spawn(async move {
            while states.changed().await.is_ok() {
                let state = states.borrow_and_update().clone();
                let is_known = !matches!(*sender.borrow(), Rules::Unknown);
                if is_known
                    && state.access == known.access
                    && state.client_tokens.by_name == known.client_tokens.by_name
                {
                    continue;
                }
                known = Arc::clone(&state);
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

    /// Returns the counter of uploads and pushes that were acknowledged but discarded.
    pub fn skipped(&self) -> Counter {
        self.skipped.clone()
    }

    /// Returns the current rules, or `None` if this node has not received them or cannot parse
    /// them.
    pub fn now(&self) -> Option<AppliedAccess> {
        match &*self.rules.borrow() {
            Rules::Known(rules) => Some(AppliedAccess {
                rules: Arc::clone(rules),
                skipped: self.skipped.clone(),
            }),
            Rules::Unknown | Rules::Unreadable => None,
        }
    }

    /// Waits briefly for the rules that have a client token, which another node may have just
    /// created.
    pub async fn with_token(&self, token: &str) -> Option<AppliedAccess> {
        let mut rules = self.rules.clone();
        let known = rules.wait_for(|it| matches!(it, Rules::Known(it) if it.has_secret(token)));
        drop(timeout(NEW_TOKEN_TIMEOUT, known).await);
        self.now()
    }

    /// Like [`Self::now`], but first waits a few seconds if the node has not received the rules
    /// yet.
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
    match Access::of_state(state) {
        Ok(mut access) => {
            let previous = match previous {
                Rules::Known(previous) => Some(&**previous),
                Rules::Unknown | Rules::Unreadable => None,
            };
            access.follow_keys(previous, cache);
            if let Some(previous) = previous {
                access.follow_uses(previous);
            }
            access.denies_anonymous = is_private;
            Rules::Known(Arc::new(access))
        }
        Err(error) => {
            tracing::error!(%error, "the access rules cannot be read; all requests are denied");
            Rules::Unreadable
        }
    }
}
