//! Ends a purge's search for chunks when no node runs it any more, so that chunking resumes.
//!
//! Ending a search that still runs is safe: its purge is rejected, and can be repeated.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use weir_admin::purges::chunk_search::ChunkSearch;
use weir_core::NodeId;
use weir_metadata::{ClusterState, Command};
use weir_replication::peer::Peers;

/// Interval at which the leader asks the members whether one of them runs the search.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Number of checks in a row that must find no such member. A busy node may miss one.
const MAX_MISSED_CHECKS: u32 = 3;

/// Time after which a search is ended even if a node may still be running it.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// Watches each search, and ends it while this node is the leader.
pub(super) async fn watch(me: NodeId, searches: ChunkSearch, peers: Arc<dyn Peers>) {
    let consensus = &searches.consensus;
    let mut states = searches.consensus.state();
    let search_in = |state: &Arc<ClusterState>| state.blob_purges.chunk_search();
    while states
        .wait_for(|state| search_in(state).is_some())
        .await
        .is_ok()
    {
        let Some(search) = search_in(&states.borrow()) else {
            continue;
        };
        let began = Instant::now();
        let mut missed = 0;
        loop {
            sleep(CHECK_INTERVAL).await;
            let state = states.borrow().clone();
            if search_in(&state) != Some(search) {
                break;
            }
            if consensus.roles().leader != Some(me) {
                continue;
            }
            let may_run =
                searches.chunks.is_searching() || may_run_on_peer(me, &state, &*peers).await;
            missed = if may_run { 0 } else { missed + 1 };
            if missed >= MAX_MISSED_CHECKS || began.elapsed() >= SEARCH_TIMEOUT {
                let outcome = consensus.propose(Command::EndChunkSearch { search }).await;
                tracing::info!(?outcome, "ending an abandoned search for chunks to purge");
            }
        }
    }
}

/// Returns `true` if another member reports a search.
async fn may_run_on_peer(me: NodeId, state: &ClusterState, peers: &dyn Peers) -> bool {
    let others = state.members.keys().filter(|id| **id != me);
    let reports = join_all(others.map(|id| peers.report(*id))).await;
    (reports.iter().flatten()).any(|report| report.searches_chunks)
}
