//! Relay through other nodes, for a node whose own part in Raft has failed.
//!
//! A write of the journal that fails ends it until a restart, and blobs go on
//! through the node (P10). It has to know who owns them: with its last view for
//! ever it would be rejected by all others from the next epoch on, and every
//! handoff would wait for its account. So it asks the others for the node table,
//! the settings and the epochs, and has its own changes of them agreed through
//! the others. Refs are no part of that: pushes fail here, and misses are unconfirmed.
//!
//! The tempting alternative, to end the process and have it started again, takes
//! away what can still be read where the disk is broken for good.

use std::{sync::Arc, time::Duration};

use openraft::errors::Fatal;
use tokio::time::sleep;
use weir_core::{blocking, entropy};
use weir_state::{Command, RequestId, Response};

use super::pause;
use crate::raft::{
    consensus::{LEADER_DEADLINE, RaftConsensus},
    transport::messages::{ForwardResponse, Forwarded},
    types::Proposal,
};

/// Pause between two requests for the cluster state. Callers under a newer epoch
/// wait twice as long for a node to come to it.
const INTERVAL: Duration = Duration::from_millis(250);

/// `true` if this node's part in Raft has failed, and was not ended on purpose.
pub(crate) fn is_needed(this: &RaftConsensus) -> bool {
    let state = this.metrics().running_state;
    !matches!(state, Ok(()) | Err(Fatal::Stopped))
}

/// Keeps the cluster state up to date, once this node's part in Raft has failed.
pub(crate) async fn run(this: Arc<RaftConsensus>) {
    while this.metrics().running_state.is_ok() {
        sleep(INTERVAL).await;
    }
    if !is_needed(&this) {
        return;
    }
    tracing::warn!(
        "this node does not participate in raft until it is restarted; it still serves blobs"
    );
    loop {
        if let Some(from) = this.probable_leader() {
            catch_up(&this, from).await;
        }
        sleep(INTERVAL).await;
    }
}

/// Adopts the cluster state of another node, if that is newer.
async fn catch_up(this: &RaftConsensus, from: u64) {
    match this.network.agreed_state(from, LEADER_DEADLINE).await {
        Ok(agreed) => {
            let machine = this.machine.clone();
            // After an error the state is asked for again.
            let _ = blocking::run(move || machine.adopt(agreed)).await;
        }
        Err(error) => tracing::debug!(%error, "cannot get the cluster state from another node"),
    }
}

/// Proposes a change of the cluster state through the other nodes, until it is made.
/// If the node that made it cannot be asked just then, the change is seen here a
/// moment later.
pub(crate) async fn propose(this: &RaftConsensus, command: Command) -> Response {
    let request = RequestId(entropy::random());
    let proposals = vec![Proposal { request, command }];
    let mut hint = None;
    loop {
        if let Some(to) = hint.take().or_else(|| this.probable_leader()) {
            match this.network.forward(to, &proposals, LEADER_DEADLINE).await {
                Ok(ForwardResponse::Done(answers)) => {
                    if let Some(Forwarded::Applied { response, .. }) = answers.into_iter().next() {
                        catch_up(this, to).await;
                        return response;
                    }
                }
                Ok(ForwardResponse::NotLeader(leader)) => {
                    hint = leader.filter(|id| *id != this.me.0);
                }
                Ok(ForwardResponse::Failed(cause)) => tracing::debug!(cause, "not committed yet"),
                Err(error) => tracing::debug!(%error, "not committed yet"),
            }
        }
        pause().await;
    }
}
