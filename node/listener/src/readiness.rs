//! Readiness probe: should a load balancer send clients to this node?
//!
//! A node is ready when it knows which nodes have the blobs, and is not stopping. Nothing else
//! matters. A full store, a failed volume or a lost majority usually affects all nodes of a cluster
//! alike, and a load balancer that removed every node would turn hits and misses into errors.
//!
//! A second check also requires a quorum. A balancer prefers the nodes that pass it, and falls back
//! to those that are only ready. A third also requires that a new volume has been filled, which holds
//! back a tool that replaces one machine after another.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use axum::{Router, extract::State, routing::get};
use http::StatusCode;
use tokio::sync::watch;
use weir_metadata::{consensus::Consensus, freshness::Freshness, placement::view::View};

/// The path of the readiness check, on both the admin port and the client ports. `QUORUM_PATH` also
/// requires a quorum.
pub(crate) const READY_PATH: &str = "/readyz";
pub(crate) const QUORUM_PATH: &str = "/readyz/quorum";
const FILLED_PATH: &str = "/readyz/filled";

/// The header of `/healthz` that has the newest cluster version of the node's release.
pub const VERSION_HEADER: &str = "weir-newest-version";

/// Returns `true` for the path of a health check, over HTTP or gRPC.
pub(crate) fn is_health_check(path: &str) -> bool {
    path.starts_with(READY_PATH) || path == "/healthz" || path.starts_with("/grpc.health.")
}

/// The state behind `/readyz` and the gRPC health service.
pub struct Readiness {
    view: watch::Receiver<Arc<View>>,
    consensus: Arc<dyn Consensus>,
    stopping: AtomicBool,
}

impl Readiness {
    #[must_use]
    pub fn new(view: watch::Receiver<Arc<View>>, consensus: Arc<dyn Consensus>) -> Arc<Self> {
        Arc::new(Self {
            view,
            consensus,
            stopping: AtomicBool::new(false),
        })
    }

    /// Returns the reason why this node is not ready, or `None` if it is.
    #[must_use]
    pub fn why_not(&self) -> Option<&'static str> {
        if self.stopping.load(Relaxed) {
            return Some("this node is stopping");
        }
        let begun = self.view.borrow().current().is_some();
        (!begun).then_some(
            "this node does not know yet which nodes have the blobs: it is waiting for the leader, \
             or for as many nodes as the setting initial_nodes requires",
        )
    }

    /// Returns the reason why this node is not ready or has no quorum, or `None` if it is ready and
    /// has one.
    #[must_use]
    pub fn why_no_quorum(&self) -> Option<&'static str> {
        let leaderless = || {
            self.consensus.roles().leader.is_none()
                || self.consensus.freshness() == Freshness::Expired
        };
        self.why_not()
            .or_else(|| leaderless().then_some("this node is not in contact with a quorum"))
    }

    /// Like [`Self::why_no_quorum`], but also gives a reason until this node has fetched the blobs
    /// that it got when it joined. A later move of blobs does not count, because it concerns all nodes
    /// at once, and the former owners keep their copies meanwhile.
    fn why_not_filled(&self) -> Option<&'static str> {
        let view = self.view.borrow().clone();
        let me = view.me();
        let epochs = &view.state().epochs;
        let is_filled = epochs
            .first()
            .is_some_and(|plan| plan.nodes.contains_key(&me))
            || epochs.iter().any(|plan| plan.handed_off.contains(&me));
        let reason = "this node is still fetching its blobs from the others";
        self.why_no_quorum().or((!is_filled).then_some(reason))
    }

    /// Returns the routes of the checks, which need no credentials.
    pub fn routes(self: &Arc<Self>) -> Router {
        let check = |why_not: fn(&Self) -> Option<&'static str>| {
            get(
                async move |State(this): State<Arc<Self>>| match why_not(&this) {
                    None => (StatusCode::OK, "ok\n".to_owned()),
                    Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
                },
            )
        };
        Router::new()
            .route(READY_PATH, check(Self::why_not))
            .route(QUORUM_PATH, check(Self::why_no_quorum))
            .route(FILLED_PATH, check(Self::why_not_filled))
            .with_state(Arc::clone(self))
    }

    /// Makes the node report that it is not ready from now on.
    pub fn stop(&self) {
        self.stopping.store(true, Relaxed);
    }

    /// Waits until this node is ready. Returns `false` if it stops first.
    pub async fn wait(&self) -> bool {
        let mut view = self.view.clone();
        let begun = view.wait_for(|view| view.current().is_some()).await.is_ok();
        begun && self.why_not().is_none()
    }
}
