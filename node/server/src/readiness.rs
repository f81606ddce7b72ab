//! Readiness probe: should a load balancer send clients to this node?
//!
//! A node is ready when it can answer reads: it knows which nodes have the blobs,
//! and is not stopping. Nothing else counts. A full store, a volume out of use and a
//! lost majority mostly hit all nodes of a cluster alike, and a balancer that takes
//! every node away ends the reads that still work (promises P4 and P8).
//!
//! A second check also requires a quorum. A balancer prefers the nodes that pass it, and
//! falls back to those that are only ready.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use axum::{Router, extract::State, routing::get};
use http::StatusCode;
use tokio::sync::watch;
use weir_state::{consensus::Consensus, placement::view::View};

/// Paths of the two checks, on the admin port and on the client ports.
pub(crate) const READY_PATH: &str = "/readyz";
pub(crate) const QUORUM_PATH: &str = "/readyz/quorum";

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

    /// The reason why this node is not ready; none if it is.
    #[must_use]
    pub fn why_not(&self) -> Option<&'static str> {
        if self.stopping.load(Relaxed) {
            return Some("this node is stopping");
        }
        let begun = self.view.borrow().current().is_some();
        (!begun).then_some("this node does not know yet which nodes have the blobs")
    }

    /// The reason why this node is not ready or has no quorum; none if it has both.
    #[must_use]
    pub fn why_no_quorum(&self) -> Option<&'static str> {
        let leaderless = || self.consensus.roles().leader.is_none();
        self.why_not()
            .or_else(|| leaderless().then_some("this node is not in contact with a quorum"))
    }

    /// Serves both checks, to anybody.
    #[doc(hidden)]
    pub fn routes(self: &Arc<Self>) -> Router {
        let check = |why_not: fn(&Self) -> Option<&'static str>| {
            get(
                async move |State(this): State<Arc<Self>>| match why_not(&this) {
                    None => (StatusCode::OK, "ok\n".to_owned()),
                    Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
                },
            )
        };
        Router::new()
            .route(READY_PATH, check(Self::why_not))
            .route(QUORUM_PATH, check(Self::why_no_quorum))
            .with_state(Arc::clone(self))
    }

    /// Reports not ready from now on.
    pub fn stop(&self) {
        self.stopping.store(true, Relaxed);
    }

    /// Waits until this node is ready; `false` if it stops before.
    pub async fn wait(&self) -> bool {
        let mut view = self.view.clone();
        let begun = view.wait_for(|view| view.current().is_some()).await.is_ok();
        begun && self.why_not().is_none()
    }
}
