//! Batches proposals and sends them to the leader.
//!
//! ```text
//!   propose ─► queue ─► batches, a few in flight ─► leader: client_write_many
//!                                                └► other:  one Forward message
//! ```
//!
//! A batch is resent until all its proposals are applied on this node or no caller is waiting.
//! Proposals keep their request ids, so resending is safe.

pub(crate) mod expiry;
pub(crate) mod in_flight;
mod overlap;
pub(crate) mod read_index;
pub(crate) mod relay;

use std::{sync::Arc, time::Duration};

use futures::TryStreamExt;
use openraft::{errors::ClientWriteError, raft::WriteOption};
use rand::RngExt;
use tokio::{sync::mpsc, time::sleep};
use tracing::{Instrument, Span};
use weir_core::entropy;
use weir_metadata::Response;
use weir_replication::peer::trace_context;

use self::overlap::Overlap;
use crate::{
    Raft,
    clock::Clocks,
    consensus::{LEADER_DEADLINE, RaftConsensus, Waiter},
    transport::messages::{ForwardResponse, Forwarded},
    types::Proposal,
};

/// Maximum number of proposals in one batch. A batch takes one message and one fsync.
const BATCH_LIMIT: usize = 256;
/// Bytes of text at which a batch is considered full. Batches must stay well below the maximum
/// message size, or none of their proposals would ever reach the leader.
const BATCH_BYTES: usize = 8 << 20;
/// The batches in flight. The next batch fills up in the meantime. More immediate rounds would
/// produce smaller batches, each with its own wake-ups.
const BATCHES: Overlap = Overlap {
    immediate_rounds: 2,
    interval: Duration::from_millis(10),
    max_rounds: 8,
};

/// Minimum pause before a batch or a read barrier round is retried. The actual pause is random, up
/// to `MAX_RETRY_PAUSE`.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(20);
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A queued proposal, and the channel to the caller that is waiting for it.
pub(crate) struct Pending {
    pub(crate) proposal: Proposal,
    pub(crate) responder: Waiter<Response>,
    /// The tracing span in which the proposal was made.
    pub(crate) span: Span,
}

/// Gathers queued proposals into batches and sends them, until the queue is closed.
pub(crate) async fn run(this: Arc<RaftConsensus>, queued: mpsc::Receiver<Pending>) {
    let start = |first, queued: &mut mpsc::Receiver<_>| {
        let batch = gather(first, queued);
        let span = batch_span(&batch);
        send_batch(&this, batch).instrument(span)
    };
    BATCHES.run(queued, start).await;
}

/// Creates the tracing span of a batch. It belongs to the trace of the first proposal whose span is
/// exported, and is linked to the other exported spans.
fn batch_span(batch: &[Pending]) -> Span {
    let spans = batch.iter().map(|pending| &pending.span);
    let mut exported = spans.filter(|span| trace_context::is_exported(span));
    let parent = exported.next().unwrap_or(&batch[0].span);
    let span = tracing::debug_span!(parent: parent, "propose_batch", proposals = batch.len());
    for other in exported {
        span.follows_from(other);
    }
    span
}

/// Builds a batch from `first` and as many queued proposals as fit into one message.
fn gather(first: Pending, queued: &mut mpsc::Receiver<Pending>) -> Vec<Pending> {
    let mut bytes = first.proposal.command.text_bytes();
    let mut batch = vec![first];
    while batch.len() < BATCH_LIMIT && bytes < BATCH_BYTES {
        let Ok(next) = queued.try_recv() else { break };
        bytes += next.proposal.command.text_bytes();
        batch.push(next);
    }
    batch
}

/// Sends a batch to the leader, and retries until all its proposals are applied or no caller is
/// waiting.
async fn send_batch(this: &RaftConsensus, mut batch: Vec<Pending>) {
    let mut hint = None;
    loop {
        batch.retain(|pending| !pending.responder.is_closed());
        if batch.is_empty() {
            return;
        }
        let proposals: Vec<_> = batch
            .iter()
            .map(|pending| pending.proposal.clone())
            .collect();
        let outcome = match hint.take().or_else(|| this.probable_leader()) {
            None => ForwardResponse::NotLeader(None),
            Some(id) if id == this.me.0 => {
                propose_as_leader(&this.raft, &this.clocks, proposals).await
            }
            Some(id) => match this.network.forward(id, &proposals, LEADER_DEADLINE).await {
                Ok(response) => response,
                Err(error) => ForwardResponse::Failed(error.to_string()),
            },
        };
        match outcome {
            ForwardResponse::Done(responses) => {
                let mut lost = Vec::new();
                let last = responses.iter().filter_map(Forwarded::index).max();
                if let Some(last) = last {
                    this.machine.wait_applied(last).await;
                }
                // Proposals without a response are sent again.
                let mut responses = responses.into_iter();
                for pending in batch {
                    match responses.next() {
                        Some(Forwarded::Applied { response, .. }) => {
                            // A caller that stopped waiting already knows that the proposal may
                            // have been applied.
                            let _ = pending.responder.send(Ok(response));
                        }
                        Some(Forwarded::Lost) | None => lost.push(pending),
                    }
                }
                batch = lost;
            }
            ForwardResponse::NotLeader(Some(id))
                if id != this.me.0 && this.leader() != Some(id) =>
            {
                hint = Some(id);
                continue;
            }
            ForwardResponse::NotLeader(_) => {}
            ForwardResponse::Failed(cause) => tracing::debug!(cause, "resending a batch"),
        }
        if !batch.is_empty() {
            pause().await;
        }
    }
}

/// Stamps the proposals with the cluster time and writes them to the log, if this node is the
/// leader.
#[tracing::instrument(level = "debug", skip_all, fields(entries = proposals.len()))]
pub(crate) async fn propose_as_leader(
    raft: &Raft,
    clocks: &Clocks,
    mut proposals: Vec<Proposal>,
) -> ForwardResponse {
    let time = clocks.as_leader(raft.voter_ids());
    for proposal in &mut proposals {
        proposal.command.set_time(time);
    }
    let mut responses = Vec::with_capacity(proposals.len());
    let mut results = match raft
        .client_write_many(proposals, WriteOption::default())
        .await
    {
        Ok(results) => results,
        Err(error) => return ForwardResponse::Failed(error.to_string()),
    };
    loop {
        match results.try_next().await {
            Ok(Some(Ok(done))) => responses.push(Forwarded::Applied {
                index: done.log_id.index,
                response: done.response,
            }),
            Ok(Some(Err(ClientWriteError::ForwardToLeader(to)))) if responses.is_empty() => {
                return ForwardResponse::NotLeader(to.leader_id);
            }
            // The proposal was discarded by a new leader, or never accepted. It is resent with the
            // same request id, so it is still applied only once.
            Ok(Some(Err(_))) => responses.push(Forwarded::Lost),
            Ok(None) => return ForwardResponse::Done(responses),
            Err(error) => return ForwardResponse::Failed(error.to_string()),
        }
    }
}

/// Sleeps before a retry. The duration is random, so that the nodes do not all contact a new leader
/// at the same moment.
pub(crate) async fn pause() {
    let pause = entropy::rng().random_range(MIN_RETRY_PAUSE..MAX_RETRY_PAUSE);
    sleep(pause).await;
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use weir_metadata::testing::commands::set_refs;
    use weir_metadata::{RefKey, RefKind, RequestId};

    use super::*;
    use crate::{
        codec,
        consensus::{PROPOSAL_BYTES, QUEUE_LIMIT},
        ref_store::tests::value,
        transport::MESSAGE_LIMIT_BYTES,
    };

    fn pending(keys: usize, key_bytes: usize) -> Pending {
        let uri = |number| format!("{number:0>key_bytes$}");
        let keys = (0..keys)
            .map(|number| RefKey::new(RefKind::Blob, "", uri(number), vec![]))
            .collect();
        let command = set_refs(keys, value(1));
        let request = RequestId(1);
        Pending {
            proposal: Proposal { request, command },
            responder: oneshot::channel().0,
            span: Span::none(),
        }
    }

    #[test]
    fn a_batch_of_the_largest_proposals_fits_into_a_message() {
        for (waiting, keys, key_bytes, expected) in
            [(BATCH_LIMIT + 5, 1, 10, BATCH_LIMIT), (5, 256, 16 << 10, 2)]
        {
            let (sender, mut queued) = mpsc::channel(QUEUE_LIMIT);
            for _ in 0..waiting {
                sender.try_send(pending(keys, key_bytes)).ok().unwrap();
            }
            let first = queued.try_recv().unwrap();
            assert!(first.proposal.command.text_bytes() <= PROPOSAL_BYTES);
            let batch = gather(first, &mut queued);
            assert_eq!(batch.len(), expected);
            let proposals: Vec<_> = batch.into_iter().map(|pending| pending.proposal).collect();
            assert!(codec::encode(&proposals).len() < MESSAGE_LIMIT_BYTES / 2);
        }
    }
}
