//! Provides the latest access rules that this node has applied.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use prometheus_client::metrics::counter::Counter;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use weir_core::task::spawn;
use weir_metadata::{ClusterState, ClusterVersion, consensus::Consensus, freshness::Freshness};

use super::{Access, Sessions};

/// Maximum time that a request waits for a node that has just started to receive and confirm the
/// access rules.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Time within which a healthy node applies a token that another node has created.
const NEW_TOKEN_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which a waiting request checks the rules.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

type States = watch::Receiver<Arc<ClusterState>>;

/// Provides the latest access rules to each request. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AccessSource {
    rules: watch::Receiver<Rules>,
    skipped: Counter,
    sessions: Sessions,
    /// A watch that shows a change while the cluster state is newer than `rules`.
    read_from: Option<watch::Receiver<States>>,
    node: Option<Node>,
}

/// The node whose rules these are.
#[derive(Clone)]
struct Node {
    consensus: Arc<dyn Consensus>,
    started: Instant,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Node")
    }
}

/// A snapshot of the access rules, taken at the start of a request.
#[derive(Clone, Debug)]
pub struct AppliedAccess {
    pub rules: Arc<Access>,
    /// Counts the uploads and pushes that were acknowledged but discarded because of a `denied =
    /// "skip"` rule.
    pub skipped: Counter,
    pub sessions: Sessions,
    /// `true` if the rules may be outdated, so that they allow nothing but monitoring.
    pub is_cut_off: bool,
    of_operator: Option<Arc<Access>>,
}

impl AppliedAccess {
    /// Returns the rules as they apply to the operator on this node's own machine.
    #[must_use]
    pub fn for_operator(mut self) -> Self {
        self.rules = self.of_operator.take().unwrap_or(self.rules);
        self
    }
}

#[derive(Clone, Debug)]
enum Rules {
    /// This node does not know the cluster's state yet.
    Unknown,
    /// This version of Weir cannot parse the document.
    Unreadable,
    /// The rules, and those for the node's own operator if they differ.
    Known(Arc<Access>, Option<Arc<Access>>),
}

impl Rules {
    fn known(access: Access) -> Self {
        let of_operator = access.of_operator().map(Arc::new);
        Self::Known(Arc::new(access), of_operator)
    }
}

impl AccessSource {
    /// Creates a source whose rules never change.
    #[must_use]
    pub fn fixed(access: Access) -> Self {
        Self::new(watch::Sender::new(Rules::known(access)).subscribe())
    }

    /// Creates a source that tracks the rules in the cluster state until the channel closes.
    #[must_use]
    pub fn follow(states: watch::Receiver<Arc<ClusterState>>) -> Self {
        Self::start(states.clone(), states, None, false)
    }

    /// Like [`Self::follow`], but only from the first state that `enforced` shows, and only while
    /// the node is not cut off. The keys fetched from token issuers are saved in the directory
    /// `cache`, so that they are available after a restart while an issuer is down. Until the
    /// upgrade to cluster version 16 is finalized, a private node denies anonymous callers under
    /// any rules.
    #[must_use]
    pub fn of_node(
        consensus: Arc<dyn Consensus>,
        enforced: States,
        cache: PathBuf,
        is_private: bool,
    ) -> Self {
        let source = Self::start(consensus.state(), enforced, Some(cache), is_private);
        let started = Instant::now();
        Self {
            node: Some(Node { consensus, started }),
            ..source
        }
    }

    fn start(
        mut states: States,
        mut enforced: States,
        cache: Option<PathBuf>,
        is_private: bool,
    ) -> Self {
        let mut known = enforced.borrow().clone();
        let (sender, receiver) =
            watch::channel(read(&known, &Rules::Unknown, cache.as_deref(), is_private));
        let (has_read, read_from) = watch::channel(states.clone());
        spawn(async move {
            enforced
                .wait_for(|state| state.cluster.is_some())
                .await
                .ok()?;
            loop {
                let state = states.borrow_and_update().clone();
                // Compare the whole document, not its revision: after a reload from the leader,
                // the same revision may have different text.
                if known.cluster.is_none()
                    || state.version != known.version
                    || state.access != known.access
                    || state.client_tokens.by_name != known.client_tokens.by_name
                {
                    let previous = sender.borrow().clone();
                    sender.send_replace(read(&state, &previous, cache.as_deref(), is_private));
                    known = state;
                }
                has_read.send_replace(states.clone());
                if states.changed().await.is_err() {
                    return Some(());
                }
            }
        });
        Self {
            read_from: Some(read_from),
            ..Self::new(receiver)
        }
    }

    fn new(rules: watch::Receiver<Rules>) -> Self {
        Self {
            rules,
            skipped: Counter::default(),
            sessions: Sessions::default(),
            read_from: None,
            node: None,
        }
    }

    /// Sets the key of the login cookies.
    #[must_use]
    pub fn with_sessions(self, sessions: Sessions) -> Self {
        Self { sessions, ..self }
    }

    /// Returns the counter of uploads and pushes that were acknowledged but discarded.
    pub fn skipped(&self) -> Counter {
        self.skipped.clone()
    }

    /// Returns the current rules, or `None` if this node has not received them or cannot parse
    /// them.
    pub fn now(&self) -> Option<AppliedAccess> {
        match &*self.rules.borrow() {
            Rules::Known(rules, of_operator) => Some(AppliedAccess {
                of_operator: of_operator.clone(),
                sessions: self.sessions.clone(),
                is_cut_off: self.node.as_ref().is_some_and(Node::is_cut_off),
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
        let known = rules
            .wait_for(|rules| matches!(rules, Rules::Known(rules, _) if rules.has_secret(token)));
        drop(timeout(NEW_TOKEN_TIMEOUT, known).await);
        self.now()
    }

    /// Returns `true` unless waiting a moment would give better rules: the first ones, those of a
    /// change that the node has just applied, or the first that a quorum has confirmed.
    pub fn is_settled(&self) -> bool {
        let is_behind = |receiver: &watch::Receiver<States>| {
            (*receiver.borrow()).has_changed().unwrap_or(false)
        };
        let is_starting = |node: &Node| node.started.elapsed() < TIMEOUT && node.is_cut_off();
        !matches!(*self.rules.borrow(), Rules::Unknown)
            && !self.read_from.as_ref().is_some_and(is_behind)
            && !self.node.as_ref().is_some_and(is_starting)
    }

    /// Like [`Self::now`], but first waits a few seconds until the rules are settled.
    pub async fn soon(&self) -> Option<AppliedAccess> {
        let deadline = Instant::now() + TIMEOUT;
        while !self.is_settled() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        self.now()
    }
}

impl Node {
    fn is_cut_off(&self) -> bool {
        self.consensus.freshness() == Freshness::Expired
    }
}

fn read(state: &ClusterState, previous: &Rules, cache: Option<&Path>, is_private: bool) -> Rules {
    if state.cluster.is_none() {
        return Rules::Unknown;
    }
    match Access::of_state(state) {
        Ok(mut access) => {
            let previous = match previous {
                Rules::Known(previous, _) => Some(&**previous),
                Rules::Unknown | Rules::Unreadable => None,
            };
            access.follow_keys(previous, cache);
            if let Some(previous) = previous {
                access.follow_uses(previous);
            }
            access.denies_anonymous = is_private && state.version < ClusterVersion::NEWEST;
            Rules::known(access)
        }
        Err(error) => {
            tracing::error!(%error, "the access rules cannot be read; all requests are denied");
            Rules::Unreadable
        }
    }
}
