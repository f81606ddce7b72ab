//! Raft's gRPC service, which handles messages from other nodes.
//!
//! [`super::admission`] decides which of them reach Raft.

use std::{
    io::{self, ErrorKind},
    sync::Arc,
    time::Duration,
};

use openraft::{
    async_runtime::WatchReceiver,
    raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest},
};
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};
use tonic::{Request, Response, Status, Streaming};
use weir_core::{ClusterId, Error, NodeId, blocking};
use weir_metadata::ClusterState;
use weir_proto::cluster::{
    Payload as Message, SnapshotChunk,
    raft_server::{Raft as RaftApi, RaftServer},
};
use weir_replication::peer::identity;

use super::{
    ADDRESS_KEY, CANNOT_CALL_KEY, CLOCK_KEY, MESSAGE_LIMIT_BYTES, QUORUM_KEY, TERM_KEY,
    messages::{AppendResponse, Candidacy, Empty, StreamHeader},
};
use crate::{
    Raft,
    clock::Clocks,
    codec::{self, Codec},
    confirmation::Grants,
    membership::{
        addresses::Addresses,
        comparison::History,
        contact::{Contact, FollowerFault},
        gate::{Gate, Stage, UnknownVoter},
        leader_liveness::LeaderLiveness,
    },
    proposals::{
        in_flight::InFlight,
        propose_as_leader,
        read_index::{Witness, read_index_as_leader, read_index_with},
    },
    snapshot::Snapshot,
    state_machine::StateMachine,
    types::{Proposal, TypeConfig},
};

/// Maximum time to wait for the next block of an incoming snapshot.
const BLOCK_DEADLINE: Duration = Duration::from_secs(30);

/// Maximum number of proposals accepted in one forwarded message. Nodes send smaller batches.
const FORWARDED_LIMIT: usize = 4_096;

/// Raft's gRPC service for the peer listener, created by [`crate::RaftConsensus::service`].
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
    pub(crate) liveness_limit: Duration,
    pub(crate) contact: Contact,
    pub(crate) addresses: Addresses,
    pub(crate) clocks: Clocks,
    pub(crate) in_flight: InFlight,
    pub(crate) network: super::Network,
    pub(crate) grants: Grants,
    pub(crate) receiving: Arc<Semaphore>,
}

pub(crate) fn into_server<S: RaftApi>(service: S) -> RaftServer<S> {
    RaftServer::new(service)
        .max_decoding_message_size(MESSAGE_LIMIT_BYTES)
        .max_encoding_message_size(MESSAGE_LIMIT_BYTES)
}

impl Service {
    fn read<M: Codec>(&self, request: Request<Message>) -> Result<M, Status> {
        self.admit(request.metadata())?;
        decode(request)
    }

    fn respond<A: Codec>(&self, message: &A) -> Result<Response<Message>, Status> {
        let data = codec::encode(message).into();
        let mut response = Response::new(Message { data });
        let clock = self.clocks.own().into();
        response.metadata_mut().insert(CLOCK_KEY, clock);
        Ok(response)
    }

    /// Runs a request whose sender then waits to apply entries. Pacing of the sender is suspended
    /// both before and after the request, in case it takes long.
    async fn expedited<T>(&self, sender: Option<NodeId>, request: impl Future<Output = T>) -> T {
        let expedite = || sender.inspect(|node| self.network.pacing().expedite(node.0));
        expedite();
        let outcome = request.await;
        expedite();
        outcome
    }

    /// Admits and decodes a request for a vote or a pre-vote.
    fn read_vote_request(
        &self,
        request: Request<Message>,
    ) -> Result<VoteRequest<TypeConfig>, Status> {
        self.admit_candidate(request.metadata())?;
        let candidacy: Candidacy = decode(request)?;
        Ok(candidacy.into_request(self.raft.metrics().borrow_watched().vote))
    }
}

fn decode<M: Codec>(request: Request<Message>) -> Result<M, Status> {
    codec::decode(&request.into_inner().data).map_err(decode_error)
}

/// Returns the status for a message that cannot be decoded, possibly because it is from a newer
/// version.
fn decode_error(error: Error) -> Status {
    match error {
        Error::Unsupported(what) => Status::unimplemented(what),
        error => Status::invalid_argument(error.to_string()),
    }
}

/// Returns the status that reports that Raft has stopped on this node.
fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("raft on this node has stopped: {error}"))
}

#[tonic::async_trait]
impl RaftApi for Service {
    async fn vote(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let request = self.read_vote_request(request)?;
        self.respond(&self.raft.vote(request).await.map_err(stopped)?)
    }

    async fn pre_vote(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let request = self.read_vote_request(request)?;
        self.respond(&self.raft.pre_vote(request).await.map_err(stopped)?)
    }

    async fn append_entries(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let (metadata, _, message) = request.into_parts();
        self.admit_sender(&metadata)?;
        let leader = identity::sender(&metadata);
        if let (Some(leader), Some(address)) = (leader, identity::value(&metadata, ADDRESS_KEY)) {
            self.contact.called_by(leader, address);
        }
        self.admit_voter(&metadata)?;
        let request: AppendEntriesRequest<TypeConfig> =
            codec::decode(&message.data).map_err(decode_error)?;
        let entries = request.entries.iter().map(|entry| entry.log_id);
        self.admit_leader(&request.vote, entries.chain(request.prev_log_id))?;
        let age_ms = identity::value(&metadata, QUORUM_KEY).unwrap_or(0);
        self.liveness
            .record(&request.vote, Duration::from_millis(age_ms));
        let appended = self.raft.append_entries(request).await.map_err(stopped)?;
        let mut response = self.respond(&AppendResponse::from(appended))?;
        let fault = leader.and_then(|leader| self.contact.fault_with(leader));
        if fault == Some(FollowerFault::CannotCall) {
            response.metadata_mut().insert(CANNOT_CALL_KEY, 1.into());
        }
        Ok(response)
    }

    async fn transfer_leader(
        &self,
        request: Request<Message>,
    ) -> Result<Response<Message>, Status> {
        let request: TransferLeaderRequest<TypeConfig> = self.read(request)?;
        self.require(Stage::votes)?;
        let outcome = self.raft.handle_transfer_leader(request).await;
        outcome
            .map_err(stopped)?
            .map_err(|error| Status::aborted(error.to_string()))?;
        self.respond(&Empty::new())
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<Message>, Status> {
        self.admit(request.metadata())?;
        let metadata = request.metadata().clone();
        let mut blocks = request.into_inner();
        let first = next_block(&mut blocks).await?;
        let first = first.ok_or_else(|| Status::invalid_argument("a snapshot without a header"))?;
        let head: StreamHeader = codec::decode(&first.head).map_err(decode_error)?;
        let permit = self.receiving.acquire().await.map_err(stopped)?;
        let machine = self.machine.clone();
        let mut receiving = blocking(move || machine.receive())
            .await?
            .map_err(receive_error)?;
        while let Some(block) = next_block(&mut blocks).await? {
            let taken;
            (receiving, taken) = blocking(move || {
                let taken = receiving.take(&block.data);
                (receiving, taken)
            })
            .await?;
            taken.map_err(receive_error)?;
        }
        let last = head.meta.last_log_id;
        let received = blocking(move || receiving.into_inner().finish(last))
            .await?
            .map_err(receive_error)?;
        drop(permit);
        self.admit_voter(&metadata)?;
        self.admit_leader(&head.vote, last)?;
        let snapshot = Snapshot {
            meta: head.meta,
            snapshot: received,
        };
        let installed = self.raft.install_full_snapshot(head.vote, snapshot).await;
        self.respond(&installed.map_err(stopped)?)
    }

    async fn forward(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let sender = identity::sender(request.metadata());
        let proposals: Vec<Proposal> = self.read(request)?;
        if proposals.len() > FORWARDED_LIMIT {
            let count = proposals.len();
            return Err(Status::invalid_argument(format!(
                "{count} proposals in one message, at most {FORWARDED_LIMIT} are allowed"
            )));
        }
        let raft = self.raft.clone();
        let clocks = self.clocks.clone();
        let writing = |proposals| async move { propose_as_leader(&raft, &clocks, proposals).await };
        let written = self.in_flight.write(proposals, writing);
        self.respond(&self.expedited(sender, written).await)
    }

    async fn read_index(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let sender = identity::sender(request.metadata());
        let witness = sender.zip(identity::value(request.metadata(), TERM_KEY));
        let witness = witness.map(|(NodeId(node), term)| Witness { node, term });
        let _nothing: Empty = self.read(request)?;
        self.grants.record(&self.raft, sender);
        let index = async {
            match witness {
                Some(witness) => read_index_with(&self.raft, self.me.0, witness).await,
                None => read_index_as_leader(&self.raft).await,
            }
        };
        self.respond(&self.expedited(sender, index).await)
    }

    async fn compare(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let history: History = self.read(request)?;
        self.respond(&self.compare_history(&history).await)
    }

    async fn progress(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let sender = identity::sender(request.metadata());
        let request = self.read(request)?;
        self.respond(&self.describe_progress(sender, request).await)
    }

    async fn locate(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let metadata = request.metadata().clone();
        self.respond(&self.describe(&metadata, decode(request)?)?)
    }

    async fn agreed_state(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let _nothing: Empty = self.read(request)?;
        self.require(Stage::serves_refs)?;
        let machine = self.machine.clone();
        let agreed = blocking(move || machine.agreed()).await?;
        let agreed = agreed.ok_or_else(|| Status::aborted("applied state is being rebuilt"))?;
        self.respond(&agreed)
    }
}

/// Returns the status for a snapshot that could not be received. A damaged snapshot must never
/// reach openraft, which treats a failed installation as a broken disk and stops permanently.
fn receive_error(error: io::Error) -> Status {
    match error.kind() {
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => {
            Status::data_loss(format!("the snapshot is damaged: {error}"))
        }
        ErrorKind::Unsupported => Status::unimplemented(error.to_string()),
        _ => Status::internal(format!("cannot store the snapshot: {error}")),
    }
}

async fn next_block(
    blocks: &mut Streaming<SnapshotChunk>,
) -> Result<Option<SnapshotChunk>, Status> {
    timeout(BLOCK_DEADLINE, blocks.message())
        .await
        .map_err(|_| Status::deadline_exceeded("the sender of the snapshot timed out"))?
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
