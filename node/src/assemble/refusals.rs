//! The question whether any node of the cluster refuses uploads for want of room.

use std::{future::ready, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{sync::watch, time::timeout};
use weir_cluster::{
    NodeId,
    peer::{Peers, Report, VolumeState},
    placement::view::View,
};

use crate::{service::publish::RefusalSource, store::LocalStore};

/// Deadline for the reports. A node that is silent counts as one with room.
const DEADLINE: Duration = Duration::from_secs(2);

/// Asks this node's store, and then all other members at once.
pub(super) fn source(
    me: NodeId,
    store: Arc<LocalStore>,
    peers: Arc<dyn Peers>,
    view: watch::Receiver<Arc<View>>,
) -> RefusalSource {
    let refuses = |report: Report| report.volume == VolumeState::Refusing;
    Arc::new(move || {
        let (is_refusing, peers) = (refuses(store.report()), Arc::clone(&peers));
        let view = view.borrow().clone();
        Box::pin(async move {
            let others = view.state().members.keys().filter(|id| **id != me);
            let reports: FuturesUnordered<_> = others.map(|id| peers.report(*id)).collect();
            let any = reports.any(|report| ready(report.is_ok_and(refuses)));
            is_refusing || timeout(DEADLINE, any).await.unwrap_or(false)
        })
    })
}
