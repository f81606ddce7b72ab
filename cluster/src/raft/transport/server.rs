//! Raft's gRPC service: answers the messages of other nodes.
//!
//! A message that means another node or another cluster is refused before it
//! is read: an address may be reused, and a vote for the wrong node is how a
//! cluster splits. So is one from a node that was removed, and any at all while
//! this node has not checked in ([`crate::raft::membership::check_in`]).

use std::{
    io::{self, ErrorKind},
    sync::Arc,
    time::Duration,
};

use openraft::{
    ServerState,
    async_runtime::WatchReceiver,
    raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteRequest},
    storage::Snapshot as RaftSnapshot,
};
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};
use tonic::{Request, Response, Status, Streaming, metadata::MetadataMap};
use weir_proto::cluster::{
    Payload as Message, SnapshotChunk,
    raft_server::{Raft as RaftApi, RaftServer},
};

use super::{
    MESSAGE_LIMIT_BYTES, QUORUM_KEY,
    messages::{Empty, StreamHeader},
};
use crate::{
    ClusterId, Error, NodeId, blocking,
    peer::identity,
    raft::{
        Raft,
        codec::{self, Codec},
        membership::{
            check_in::{Gate, UnknownVoter},
            leader_liveness::LeaderLiveness,
        },
        proposals::{in_flight::InFlight, propose_as_leader, read_index::read_index_as_leader},
        state_machine::StateMachine,
        types::{Proposal, TypeConfig},
    },
    state::ClusterState,
};

/// Deadline of the sender of a snapshot for the next chunk.
const CHUNK_DEADLINE: Duration = Duration::from_secs(30);

/// Most proposals in one forwarded message; a node sends fewer.
const FORWARDED_LIMIT: usize = 4_096;

/// Raft's service for the peer listener; made by
/// [`crate::raft::RaftConsensus::service`].
#[derive(Clone)]
pub struct Service {
    pub(crate) cluster: ClusterId,
    pub(crate) me: NodeId,
    pub(crate) raft: Raft,
    pub(crate) state: watch::Receiver<Arc<ClusterState>>,
    pub(crate) machine: StateMachine,
    pub(crate) gate: Gate,
    pub(crate) unknown_voter: UnknownVoter,
    pub(crate) liveness: LeaderLiveness,
    pub(crate) in_flight: InFlight,
    pub(crate) receiving: Arc<Semaphore>,
}

pub(crate) fn into_server<S: RaftApi>(service: S) -> RaftServer<S> {
    RaftServer::new(service)
        .max_decoding_message_size(MESSAGE_LIMIT_BYTES)
        .max_encoding_message_size(MESSAGE_LIMIT_BYTES)
}

impl Service {
    fn admit(&self, metadata: &MetadataMap) -> Result<(), Status> {
        identity::check(metadata, self.cluster, self.me)?;
        // A removed node that still votes is admitted: if it leads, its messages
        // are needed until others vote in its place.
        let refusal = identity::check_sender(metadata, &self.state.borrow().removed);
        if let (Err(status), Some(from)) = (refusal, identity::sender(metadata))
            && !self.votes(from)
        {
            return Err(status);
        }
        // Not UNAVAILABLE: the connection is good and should be kept.
        let closed = || Status::aborted(Gate::CLOSED);
        self.gate.is_open().then_some(()).ok_or_else(closed)
    }

    fn votes(&self, node: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.voter_ids().any(|id| id == node.0)
    }

    /// Admits a message that only voters send. A node that votes alone gets none.
    fn admit_voter(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.admit(metadata)?;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let Some(from) = identity::sender(metadata) else {
            return Ok(());
        };
        if !membership.voter_ids().eq([self.me.0]) || from == self.me {
            return Ok(());
        }
        let known = membership.get_node(&from.0).is_some()
            || self.state.borrow().members.contains_key(&from);
        // What was agreed before it led alone may not be applied yet.
        let term = metrics.last_applied.map(|last| last.leader_id.term);
        let leads = metrics.state == ServerState::Leader && term == Some(metrics.current_term);
        if leads && !known {
            self.unknown_voter.report(from);
        }
        let what = format!("node {} votes alone, and knows of no other voter", self.me);
        Err(Status::aborted(what))
    }

    fn read_from_voter<M: Codec>(&self, request: Request<Message>) -> Result<M, Status> {
        self.admit_voter(request.metadata())?;
        decode(request)
    }

    fn read<M: Codec>(&self, request: Request<Message>) -> Result<M, Status> {
        self.admit(request.metadata())?;
        decode(request)
    }
}

fn decode<M: Codec>(request: Request<Message>) -> Result<M, Status> {
    codec::decode(&request.into_inner().data).map_err(not_read)
}

/// Error of a message that cannot be read, perhaps of a newer version.
fn not_read(error: Error) -> Status {
    match error {
        Error::Unsupported(what) => Status::unimplemented(what),
        error => Status::invalid_argument(error.to_string()),
    }
}

fn answer<A: Codec>(answer: &A) -> Result<Response<Message>, Status> {
    let data = codec::encode(answer).into();
    Ok(Response::new(Message { data }))
}

/// Error of a node on which Raft has stopped, or cannot go on.
fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("raft on this node has stopped: {error}"))
}

#[tonic::async_trait]
impl RaftApi for Service {
    async fn vote(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let request: VoteRequest<TypeConfig> = self.read_from_voter(request)?;
        answer(&self.raft.vote(request).await.map_err(stopped)?)
    }

    async fn pre_vote(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let request: VoteRequest<TypeConfig> = self.read_from_voter(request)?;
        answer(&self.raft.pre_vote(request).await.map_err(stopped)?)
    }

    async fn append_entries(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        // Absent from versions that do not send it: they are trusted.
        let age_ms = identity::value(request.metadata(), QUORUM_KEY).unwrap_or(0);
        let request: AppendEntriesRequest<TypeConfig> = self.read_from_voter(request)?;
        self.liveness
            .record(&request.vote, Duration::from_millis(age_ms));
        answer(&self.raft.append_entries(request).await.map_err(stopped)?)
    }

    async fn transfer_leader(
        &self,
        request: Request<Message>,
    ) -> Result<Response<Message>, Status> {
        let request: TransferLeaderRequest<TypeConfig> = self.read(request)?;
        let outcome = self.raft.handle_transfer_leader(request).await;
        outcome
            .map_err(stopped)?
            .map_err(|error| Status::aborted(error.to_string()))?;
        answer(&Empty::new())
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<Message>, Status> {
        self.admit(request.metadata())?;
        let metadata = request.metadata().clone();
        let mut chunks = request.into_inner();
        let first = next_chunk(&mut chunks).await?;
        let first = first.ok_or_else(|| Status::invalid_argument("a snapshot without a head"))?;
        let head: StreamHeader = codec::decode(&first.head).map_err(not_read)?;
        let turn = self.receiving.acquire().await.map_err(stopped)?;
        let machine = self.machine.clone();
        let mut receiving = blocking(move || machine.receive())
            .await?
            .map_err(not_taken)?;
        while let Some(chunk) = next_chunk(&mut chunks).await? {
            let taken;
            (receiving, taken) = blocking(move || {
                let taken = receiving.take(&chunk.data);
                (receiving, taken)
            })
            .await?;
            taken.map_err(not_taken)?;
        }
        let last = head.meta.last_log_id;
        let received = blocking(move || receiving.into_inner().finish(last))
            .await?
            .map_err(not_taken)?;
        drop(turn);
        self.admit_voter(&metadata)?;
        let snapshot = RaftSnapshot {
            meta: head.meta,
            snapshot: received,
        };
        let outcome: SnapshotResponse<TypeConfig> = self
            .raft
            .install_full_snapshot(head.vote, snapshot)
            .await
            .map_err(stopped)?;
        answer(&outcome)
    }

    async fn forward(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let proposals: Vec<Proposal> = self.read(request)?;
        if proposals.len() > FORWARDED_LIMIT {
            let count = proposals.len();
            return Err(Status::invalid_argument(format!(
                "{count} proposals in one message, at most {FORWARDED_LIMIT} are taken"
            )));
        }
        let raft = self.raft.clone();
        let writing = |proposals| async move { propose_as_leader(&raft, proposals).await };
        answer(&self.in_flight.write(proposals, writing).await)
    }

    async fn read_index(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let _nothing: Empty = self.read(request)?;
        answer(&read_index_as_leader(&self.raft).await)
    }

    async fn agreed_state(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let _nothing: Empty = self.read(request)?;
        let machine = self.machine.clone();
        let agreed = blocking(move || machine.agreed()).await?;
        let agreed = agreed.ok_or_else(|| Status::aborted("applied state is being rebuilt"))?;
        answer(&agreed)
    }
}

/// Error of a snapshot that is refused. openraft takes one that cannot be
/// installed for a broken disk and stops for good: none that is damaged must come
/// that far.
fn not_taken(error: io::Error) -> Status {
    match error.kind() {
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => {
            Status::data_loss(format!("the snapshot is damaged: {error}"))
        }
        ErrorKind::Unsupported => Status::unimplemented(error.to_string()),
        _ => Status::internal(format!("cannot keep the snapshot: {error}")),
    }
}

async fn next_chunk(
    chunks: &mut Streaming<SnapshotChunk>,
) -> Result<Option<SnapshotChunk>, Status> {
    timeout(CHUNK_DEADLINE, chunks.message())
        .await
        .map_err(|_| Status::deadline_exceeded("the sender of the snapshot fell silent"))?
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    blocking::run(work)
        .await
        .map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests;
