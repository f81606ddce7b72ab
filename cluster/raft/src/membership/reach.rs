//! Moves the leadership away from a broken link.
//!
//! A member that cannot exchange calls with the leader gets no entries, and can confirm no lookup.
//! Raft keeps that leader for as long as a majority hears it. So the leader hands over to a voter
//! that reaches such a member, and also all that the leader reaches. Each move connects more members
//! than before, so the leadership cannot go round in a circle.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use openraft::ServerState;
use tokio::time::sleep;
use weir_core::NodeId;
use weir_metadata::{MemberStatus, consensus::Consensus};

use super::reconciler::has_responded_within;
use crate::{consensus::RaftConsensus, transport::progress::ProgressRequest};

const INTERVAL: Duration = Duration::from_secs(1);

/// Looks for a better leader while this node leads, for as long as Raft runs.
pub(crate) async fn run(this: Arc<RaftConsensus>) {
    let mut previous = None;
    while this.metrics().running_state.is_ok() {
        sleep(INTERVAL).await;
        let better = better_leader(&this).await;
        // After a node's start, its links come up one after another, so one finding is not enough.
        if let Some(to) =
            std::mem::replace(&mut previous, better).filter(|node| Some(*node) == better)
        {
            tracing::warn!(%to, "another voter reaches more members; handing leadership over");
            this.hand_over_to(&BTreeSet::from([to.0])).await;
        }
    }
}

async fn better_leader(this: &RaftConsensus) -> Option<NodeId> {
    let metrics = this.metrics();
    let state = this.state().borrow().clone();
    (metrics.state == ServerState::Leader).then_some(())?;
    let complainers = this.contact.complainers(this.election_min);
    let is_linked = |id: &NodeId| {
        *id == this.me
            || has_responded_within(&metrics, id.0, 2 * this.election_min)
                && !complainers.contains(id)
    };
    let (linked, lost): (Vec<_>, Vec<_>) = state.members.keys().copied().partition(is_linked);
    if lost.is_empty() {
        return None;
    }
    let voters = metrics.membership_config.voter_ids().map(NodeId);
    let may_lead = |id: &NodeId| {
        *id != this.me && linked.contains(id) && state.members[id].status != MemberStatus::Draining
    };
    for voter in Vec::from_iter(voters.filter(may_lead)) {
        let reached_by_voter = async |nodes| {
            let progress = this
                .network
                .progress(voter, &ProgressRequest::Links(nodes))
                .await;
            progress
                .map(|progress| progress.reached)
                .unwrap_or_default()
        };
        // Usually the members are down, and no voter reaches them.
        let gained = reached_by_voter(lost.clone()).await;
        if this.network.linked(gained.clone()).await.len() == gained.len() {
            continue;
        }
        let needed = Vec::from_iter(linked.iter().copied().filter(|id| *id != voter));
        if reached_by_voter(needed.clone()).await == needed {
            return Some(voter);
        }
    }
    None
}
