//! Follows and changes the cluster state through other nodes after Raft has failed on this one.
//!
//! A failed journal write stops Raft until the node is restarted, but the node keeps serving blobs
//! (guarantee P10), so it must know who owns them. With a frozen view, all other nodes would reject
//! it from the next epoch on, and every handoff would wait for its report. It therefore polls the
//! others for the node table, the settings and the epochs, and commits its own changes to these
//! through them. Refs are not relayed: pushes fail on this node, and lookups cannot be confirmed.
//!
//! The tempting alternative is to exit and be restarted. But if the disk is permanently broken,
//! that makes the blobs that are still readable unavailable.

use std::{sync::Arc, time::Duration};

use openraft::errors::Fatal;
use tokio::time::sleep;
use weir_core::{blocking, entropy};
use weir_metadata::{Command, RequestId, Response};

use super::pause;
use crate::{
    consensus::{LEADER_DEADLINE, RaftConsensus},
    transport::messages::{ForwardResponse, Forwarded, ReadIndexResponse},
    types::Proposal,
};

/// Interval between requests for the cluster state. Callers with a newer epoch wait twice this long
/// for a node to reach that epoch.
const INTERVAL: Duration = Duration::from_millis(250);

/// Returns `true` if Raft has failed on this node, as opposed to running or being shut down.
pub(crate) fn is_needed(this: &RaftConsensus) -> bool {
    let state = this.metrics().running_state;
    !matches!(state, Ok(()) | Err(Fatal::Stopped))
}

/// Returns `true` once this Raft instance has been shut down.
pub(crate) fn has_shut_down(this: &RaftConsensus) -> bool {
    matches!(this.metrics().running_state, Err(Fatal::Stopped))
}

/// Waits until Raft fails on this node, and then keeps the cluster state up to date by polling.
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

/// Adopts the cluster state of another node, if that is newer. Returns the log index of that state.
async fn catch_up(this: &RaftConsensus, from: u64) -> Option<u64> {
    let agreed = this.network.agreed_state(from, LEADER_DEADLINE).await;
    let log = |error: &_| tracing::debug!(%error, "cannot get the cluster state from another node");
    let agreed = agreed.inspect_err(log).ok()?;
    let machine = this.machine.clone();
    let index = agreed.index;
    blocking::run(move || machine.adopt(agreed)).await.ok()?;
    Some(index)
}

/// Does for the cluster state what a read barrier does, and returns `true` if that has worked.
pub(crate) async fn confirm(this: &RaftConsensus) -> bool {
    let Some(mut node) = this.probable_leader() else {
        return false;
    };
    let mut response = this.network.read_index(node, None, LEADER_DEADLINE).await;
    if let Ok(ReadIndexResponse::NotLeader(Some(leader))) = response {
        node = leader;
        response = this.network.read_index(node, None, LEADER_DEADLINE).await;
    }
    match response {
        Ok(ReadIndexResponse::Index(index)) => catch_up(this, node).await >= Some(index),
        _ => false,
    }
}

/// Proposes a cluster state change through the other nodes, and retries until it is applied. If the
/// new state cannot be fetched immediately afterwards, this node sees the change at its next poll.
pub(crate) async fn propose(this: &RaftConsensus, command: Command) -> Response {
    let request = RequestId(entropy::random());
    let proposals = vec![Proposal { request, command }];
    let mut hint = None;
    loop {
        if let Some(to) = hint.take().or_else(|| this.probable_leader()) {
            match this.network.forward(to, &proposals, LEADER_DEADLINE).await {
                Ok(ForwardResponse::Done(outcomes)) => {
                    if let Some(Forwarded::Applied { response, .. }) = outcomes.into_iter().next() {
                        catch_up(this, to).await;
                        return response;
                    }
                }
                Ok(ForwardResponse::NotLeader(leader)) => {
                    hint = leader.filter(|id| *id != this.me.0);
                }
                Ok(ForwardResponse::Failed(cause)) => {
                    tracing::debug!(cause, "relayed proposal not committed yet")
                }
                Err(error) => tracing::debug!(%error, "relayed proposal not committed yet"),
            }
        }
        pause().await;
    }
}
