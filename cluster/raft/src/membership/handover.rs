//! Leadership transfer to another voter.

use std::{collections::BTreeSet, time::Duration};

use openraft::{ServerState, async_runtime::WatchReceiver};
use weir_core::NodeId;

use super::{leader_liveness::quorum_age, reconciler::last_heard};
use crate::consensus::RaftConsensus;

/// Interval between checks that a majority is still available to elect another leader.
const HANDOVER_POLL: Duration = Duration::from_millis(100);

impl RaftConsensus {
    /// Transfers leadership if this node is the leader and there are other voters.
    pub async fn hand_over(&self) {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            return;
        }
        let voters = metrics.membership_config.membership().voter_ids();
        let others: BTreeSet<u64> = voters.filter(|id| *id != self.me.0).collect();
        self.hand_over_to(&others).await;
    }

    /// Transfers leadership to the most up-to-date of these voters. If it does not take over,
    /// openraft starts an election, which this node can win again.
    pub(crate) async fn hand_over_to(&self, voters: &BTreeSet<u64>) {
        if let Some(to) = self.most_up_to_date(voters) {
            self.transfer(to).await;
        }
    }

    /// Returns the node among `voters` that has replicated the most of the log. In a quiet cluster
    /// a stopped node has the whole log too, so the latest response to a heartbeat breaks a tie.
    fn most_up_to_date(&self, voters: &BTreeSet<u64>) -> Option<u64> {
        let metrics = self.metrics();
        let matched = |id: u64| {
            let replication = metrics.replication.as_ref()?;
            replication.get(&id)?.as_ref().map(|log| log.index)
        };
        let voters = voters.iter().copied();
        voters.max_by_key(|id| (matched(*id), last_heard(&metrics, *id)))
    }

    async fn transfer(&self, to: u64) {
        if self.raft.trigger().transfer_leader(to).await.is_err() {
            return;
        }
        let mut metrics = self.raft.metrics();
        let other_leads = async {
            while self.leader().is_none_or(|id| id == self.me.0) {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = other_leads => tracing::info!(to = %NodeId(to), "leadership handed over"),
            () = self.majority_gone() => {
                tracing::info!("no majority is left to take over leadership");
            }
            // This timeout is long enough for one election.
            () = tokio::time::sleep(self.liveness_limit) => {
                tracing::warn!("no node took over leadership; an election will follow");
            }
        }
    }

    /// Waits until a majority no longer responds to this leader, for example because all nodes are
    /// being stopped together.
    async fn majority_gone(&self) {
        let is_heard = || {
            let metrics = self.metrics();
            let age = quorum_age(&metrics);
            metrics.state != ServerState::Leader
                || age.is_some_and(|age| age < 2 * self.election_min)
        };
        while is_heard() {
            tokio::time::sleep(HANDOVER_POLL).await;
        }
    }
}
