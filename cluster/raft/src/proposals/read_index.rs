//! Read barriers based on Raft's read index. All waiting barriers share one round.
//!
//! ```text
//!   barrier ─► queue ─► rounds, which overlap ─► leader: read index
//!                                             └► other:  one ReadIndex message, with its term
//! ```
//!
//! A barrier only joins a round that starts after it was requested. An earlier round may have read
//! the leader's index before a write that the barrier must observe.
//!
//! The leader's index is up to date if a majority was still in its term after the barrier was
//! requested. A follower states its own term in the request, so with three voters the two of them
//! are that majority, and the leader needs no round trip of heartbeats. No clock is involved.

use std::{collections::BTreeSet, iter, sync::Arc, time::Duration};

use openraft::{
    RaftState, ReadPolicy,
    errors::{LinearizableReadError, RaftError},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{overlap::Overlap, pause};
use crate::{
    Raft,
    consensus::{LEADER_DEADLINE, QUEUE_LIMIT, RaftConsensus, Waiter},
    transport::messages::ReadIndexResponse,
    types::TypeConfig,
};

/// A barrier waits about a millisecond for its round, with nodes up to 60 ms apart.
const ROUNDS: Overlap = Overlap {
    immediate_rounds: 1,
    interval: Duration::from_millis(2),
    max_rounds: 32,
};

/// A node that was in a term after it had requested a read barrier.
#[derive(Clone, Copy)]
pub(crate) struct Witness {
    pub(crate) node: u64,
    pub(crate) term: u64,
}

/// Completes queued read barriers in rounds, until the queue is closed.
pub(crate) async fn run(this: Arc<RaftConsensus>, queued: mpsc::Receiver<Waiter<()>>) {
    let start = |first, queued: &mut mpsc::Receiver<_>| {
        let others = iter::from_fn(|| queued.try_recv().ok()).take(QUEUE_LIMIT);
        complete(&this, iter::once(first).chain(others).collect())
    };
    ROUNDS.run(queued, start).await;
}

/// Runs one round, and retries it until it succeeds or no caller is waiting.
async fn complete(this: &RaftConsensus, mut waiters: Vec<Waiter<()>>) {
    let mut hint = None;
    loop {
        waiters.retain(|waiter| !waiter.is_closed());
        if waiters.is_empty() {
            return;
        }
        let response = match hint.take().or_else(|| this.probable_leader()) {
            None => ReadIndexResponse::NotLeader(None),
            Some(leader) => request_index(this, leader).await,
        };
        match response {
            ReadIndexResponse::Index(index) => {
                this.machine.wait_applied(index).await;
                for waiter in waiters.drain(..) {
                    let _ = waiter.send(Ok(()));
                }
            }
            ReadIndexResponse::NotLeader(Some(id))
                if id != this.me.0 && this.leader() != Some(id) =>
            {
                hint = Some(id);
            }
            ReadIndexResponse::NotLeader(_) => pause().await,
            ReadIndexResponse::Failed(cause) => {
                tracing::debug!(cause, "retrying a read barrier");
                pause().await;
            }
        }
    }
}

async fn request_index(this: &RaftConsensus, leader: u64) -> ReadIndexResponse {
    if leader == this.me.0 {
        // A leader that is cut off from its voters would otherwise wait for them indefinitely.
        let index = timeout(LEADER_DEADLINE, read_index_as_leader(&this.raft)).await;
        return index.unwrap_or_else(|_| ReadIndexResponse::Failed("no majority responds".into()));
    }
    let term = timeout(LEADER_DEADLINE, own_term(this))
        .await
        .ok()
        .flatten();
    let response = this.network.read_index(leader, term, LEADER_DEADLINE).await;
    response.unwrap_or_else(|error| ReadIndexResponse::Failed(error.to_string()))
}

/// Returns this node's term, unless it may have forgotten a later one.
async fn own_term(this: &RaftConsensus) -> Option<u64> {
    if !this.gate.stage().votes() {
        return None;
    }
    // Raft's metrics would be cheaper to read, but they may not show a vote that was just granted.
    read_state(&this.raft, |state| state.vote_ref().leader_id.term).await
}

/// Reads Raft's state in its own task, or returns `None` if Raft has stopped. openraft's function for
/// this logs an error if its caller has given up meanwhile.
async fn read_state<T: Send + 'static>(
    raft: &Raft,
    read: impl FnOnce(&RaftState<TypeConfig>) -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    let request = raft.external_request(|state| drop(sender.send(read(state))));
    request.await.ok()?;
    receiver.await.ok()
}

/// Like [`read_index_as_leader`], but sends no heartbeats if this node and the witness are a
/// majority in the same term.
pub(crate) async fn read_index_with(raft: &Raft, me: u64, witness: Witness) -> ReadIndexResponse {
    // The lease only selects the call that returns the index at once. Nothing relies on it.
    if let Ok((read, _)) = raft.get_read_log_id(ReadPolicy::LeaseRead).await
        && read.log_id().leader_id.term == witness.term
    {
        let is_confirmed = read_state(raft, move |state| {
            let voters = state.membership_state.effective().membership();
            state.vote_ref().leader_id.term == witness.term
                && is_majority([me, witness.node], voters.get_joint_config())
        });
        if is_confirmed.await.unwrap_or(false) {
            return ReadIndexResponse::Index(read.log_id().index);
        }
    }
    read_index_as_leader(raft).await
}

/// Returns `true` if the nodes are a majority of each set of voters. There are two sets while the
/// voters change.
fn is_majority(nodes: [u64; 2], voters: &[BTreeSet<u64>]) -> bool {
    let among = |set: &BTreeSet<u64>| set.iter().filter(|voter| nodes.contains(voter)).count();
    voters.iter().all(|set| 2 * among(set) > set.len())
}

/// Returns the index up to which entries must be applied for a read to be up to date, if this node
/// is the leader.
pub(crate) async fn read_index_as_leader(raft: &Raft) -> ReadIndexResponse {
    match raft.get_read_log_id(ReadPolicy::ReadIndex).await {
        Ok((read, _)) => ReadIndexResponse::Index(read.log_id().index),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
            ReadIndexResponse::NotLeader(to.leader_id)
        }
        Err(error) => ReadIndexResponse::Failed(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_confirm_a_leader_only_if_they_are_a_majority_of_all_sets_of_voters() {
        for (nodes, voters, expected) in [
            ([1, 2], vec![vec![1, 2, 3]], true),
            ([1, 2], vec![vec![1, 2]], true),
            ([1, 1], vec![vec![1, 2, 3]], false),
            // The witness is a learner.
            ([1, 4], vec![vec![1, 2, 3]], false),
            ([1, 2], vec![vec![1, 2, 3, 4]], false),
            ([1, 2], vec![vec![1, 2, 3], vec![1, 2, 4]], true),
            ([1, 2], vec![vec![1, 2, 3], vec![1, 3, 4]], false),
        ] {
            let sets = Vec::from_iter(voters.iter().cloned().map(BTreeSet::from_iter));
            assert_eq!(is_majority(nodes, &sets), expected, "{nodes:?} {voters:?}");
        }
    }
}
