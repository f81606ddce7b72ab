//! Applies the cluster's purges to this node's store, and reports when their bytes are gone.
//!
//! Two tasks, so that a long erasure does not delay the next purge from taking effect.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{sync::watch, time::sleep};
use weir_cluster::{
    NodeId,
    raft::Consensus,
    state::{BlobPurges, ClusterState, Command, Response},
    task::spawn,
};

use crate::store::LocalStore;

/// Pause before the report of an erasure is proposed again.
const REPORT_RETRY: Duration = Duration::from_secs(1);

/// Pause before an erasure that failed is tried again.
const ERASE_RETRY: Duration = Duration::from_secs(30);

/// Applies the purges that this node knows from its disk before it returns, so that the node never
/// serves their blobs, with or without a quorum.
pub(super) fn start(me: NodeId, store: Arc<LocalStore>, consensus: Arc<dyn Consensus>) {
    let mut states = consensus.state();
    let known = states.borrow_and_update().blob_purges.clone();
    let was_serving = store.set_purges(hashes_of(&known));
    let (due, mut numbers) = watch::channel(known.latest());
    // The cached state is on the same volume as the blobs: if it says that they were erased, they
    // were, even on a volume that was restored from a snapshot.
    let erased = known.erased_by(me);
    if was_serving || known.list().keys().any(|purge| purge.number > erased) {
        numbers.mark_changed();
    }
    spawn(follow(Arc::clone(&store), states, known, due));
    spawn(erase(me, store, consensus, numbers));
}

/// Passes changes on to the store; then sends the latest number if there is something new to erase.
async fn follow(
    store: Arc<LocalStore>,
    mut states: watch::Receiver<Arc<ClusterState>>,
    known: BlobPurges,
    due: watch::Sender<u64>,
) {
    let mut applied = known.list();
    while states.changed().await.is_ok() {
        let purges = states.borrow_and_update().blob_purges.clone();
        let (list, latest) = (purges.list(), purges.latest());
        if list == applied {
            continue;
        }
        store.set_purges(hashes_of(&purges));
        if list
            .iter()
            .any(|(purge, hashes)| applied.get(purge) != Some(hashes))
        {
            due.send_replace(latest);
        }
        applied = list;
    }
}

async fn erase(
    me: NodeId,
    store: Arc<LocalStore>,
    consensus: Arc<dyn Consensus>,
    mut numbers: watch::Receiver<u64>,
) {
    while numbers.changed().await.is_ok() {
        let number = *numbers.borrow_and_update();
        if let Err(error) = store.erase_purged().await {
            tracing::warn!(%error, "cannot erase purged blobs from the disk; will retry");
            sleep(ERASE_RETRY).await;
            numbers.mark_changed();
            continue;
        }
        tracing::info!(purge = number, "purged blobs are erased from the disk");
        // A later erasure reports this one as well.
        while numbers.has_changed().is_ok_and(|is_due| !is_due) {
            match consensus
                .propose(Command::BlobsErased { id: me, number })
                .await
            {
                Ok(Response::Done { .. }) => break,
                outcome => tracing::debug!(?outcome, "cannot report an erasure; will retry"),
            }
            sleep(REPORT_RETRY).await;
        }
    }
}

fn hashes_of(purges: &BlobPurges) -> BTreeSet<[u8; 32]> {
    purges.hashes().map(|hash| hash.0).collect()
}
