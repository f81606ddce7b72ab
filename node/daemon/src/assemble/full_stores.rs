//! Checks whether any node of the cluster rejects uploads because its store is full.

use std::{future::ready, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::{sync::watch, time::timeout};
use weir_cache::publish::RejectionSource;
use weir_core::NodeId;
use weir_metadata::placement::view::View;
use weir_replication::peer::Peers;
use weir_store::LocalStore;

use super::cluster::Cluster;

/// Timeout for the reports. A node that does not respond is assumed to have free space.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct FullStoreCheck {
    me: NodeId,
    store: Arc<LocalStore>,
    peers: Arc<dyn Peers>,
    view: watch::Receiver<Arc<View>>,
}

impl FullStoreCheck {
    pub(super) fn new(cluster: &Cluster) -> Self {
        Self {
            me: cluster.me,
            store: Arc::clone(&cluster.store),
            peers: Arc::clone(&cluster.peers),
            view: cluster.view.clone(),
        }
    }

    pub(super) fn into_source(self) -> RejectionSource {
        let check = Arc::new(self);
        Arc::new(move || Arc::clone(&check).any_is_full().boxed())
    }

    /// Checks the local store, and then all other members concurrently.
    async fn any_is_full(self: Arc<Self>) -> bool {
        if self.store.report().rejects_uploads() {
            return true;
        }
        let view = self.view.borrow().clone();
        let others = view.state().members.keys().filter(|id| **id != self.me);
        let reports: FuturesUnordered<_> = others.map(|id| self.peers.report(*id)).collect();
        let any = reports.any(|report| ready(report.is_ok_and(|report| report.rejects_uploads())));
        timeout(TIMEOUT, any).await.unwrap_or(false)
    }
}
