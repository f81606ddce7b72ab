//! Read barriers based on Raft's read index. All waiting barriers share one round.
//!
//! ```text
//!   barrier ─► queue ─► rounds, one in flight ─► leader: read index
//!                                             └► other:  one ReadIndex message
//! ```
//!
//! A barrier only joins a round that starts after it was requested. An earlier round may have read
//! the leader's index before a write that the barrier must observe.

use std::sync::Arc;

use openraft::{
    ReadPolicy,
    errors::{LinearizableReadError, RaftError},
};
use tokio::{sync::mpsc, time::timeout};

use super::pause;
use crate::raft::{
    Raft,
    consensus::{LEADER_DEADLINE, QUEUE_LIMIT, RaftConsensus, Waiter},
    transport::messages::ReadIndexResponse,
};

/// Completes queued read barriers in rounds, until the queue is closed.
pub(crate) async fn run(this: Arc<RaftConsensus>, mut queued: mpsc::Receiver<Waiter<()>>) {
    loop {
        let mut waiters = Vec::new();
        if queued.recv_many(&mut waiters, QUEUE_LIMIT).await == 0 {
            return;
        }
        let mut hint = None;
        loop {
            waiters.retain(|waiter| !waiter.is_closed());
            if waiters.is_empty() {
                break;
            }
            let response = match hint.take().or_else(|| this.probable_leader()) {
                None => ReadIndexResponse::NotLeader(None),
                Some(id) if id == this.me.0 => {
                    // A leader that is cut off from its voters would otherwise wait for them
                    // indefinitely.
                    timeout(LEADER_DEADLINE, read_index_as_leader(&this.raft))
                        .await
                        .unwrap_or_else(|_| {
                            ReadIndexResponse::Failed("no majority responds".into())
                        })
                }
                Some(id) => match this.network.read_index(id, LEADER_DEADLINE).await {
                    Ok(response) => response,
                    Err(error) => ReadIndexResponse::Failed(error.to_string()),
                },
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
