//! Implementation of [`RaftNetworkV2`], through which openraft calls one other node.
//!
//! Entries are sent as single calls, in a [pipeline](super::pipeline). A gRPC stream would have to
//! poll for entries before it dials, because dialling first retries a dead peer thousands of times
//! a second.

use std::{future::ready, io, time::Duration};

use futures::{Stream, StreamExt, future::BoxFuture, stream::BoxStream};
use openraft::{
    RaftNetworkV2,
    async_runtime::WatchReceiver,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, stream_append_sequential},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
};
use tokio::time::Instant;
use tonic::{Request, Response, Status, metadata::AsciiMetadataValue};
use weir_core::Error;
use weir_proto::cluster::{Payload as Message, raft_client::RaftClient};
use weir_replication::peer::dial::Channel;

use super::{
    ADDRESS_KEY, QUORUM_KEY,
    messages::{AppendResponse, Candidacy, Empty},
    network::Network,
    pacing::UNPACED_LEARNERS,
    pipeline,
};
use crate::{
    codec::Codec,
    membership::{gate::Stage, leader_liveness::quorum_age},
    snapshot::{Snapshot, SnapshotData},
    types::{TypeConfig, Vote},
};

/// Timeout of a message with entries, which includes the round trip and the follower's fsync.
/// openraft suggests three quarters of a heartbeat interval, with which entries that take longer
/// would be sent again forever.
const APPEND_DEADLINE: Duration = Duration::from_secs(5);

/// Timeout of a heartbeat, in heartbeat intervals. A late response still renews the leader's lease,
/// without which openraft suspends replication. No election timeout is shorter than this.
const HEARTBEAT_TIMEOUT_INTERVALS: u32 = 3;

/// The Raft client for one other node.
pub(crate) struct Peer {
    pub(super) network: Network,
    pub(super) to: u64,
    /// The address with which the node was added. It is used until the node table has a newer one.
    pub(super) first_address: String,
    /// The time at which a learner's next heartbeat is due. `None` unless this client sends
    /// heartbeats.
    pub(super) next_heartbeat: Option<Instant>,
}

pub(super) type RpcError = RPCError<TypeConfig>;

impl Peer {
    /// Returns `true` if this heartbeat should not be sent, because the target is a learner that
    /// already had one within `interval`. openraft sends heartbeats to all nodes for each read
    /// barrier, although only voters count. Also returns `true` if a held message is released
    /// instead.
    fn skips_heartbeat(&mut self, interval: Duration) -> bool {
        let metrics = self.network.shared.metrics.get();
        let (Some(due), Some(metrics)) = (&mut self.next_heartbeat, metrics) else {
            return false;
        };
        let now = Instant::now();
        if now >= *due {
            *due = now + interval;
            return self.network.shared.pacing.release(self.to);
        }
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .voter_ids()
            .all(|voter| voter != self.to)
    }

    /// Returns `true` if pushes to this node are [paced](super::pacing).
    fn is_paced(&self) -> bool {
        self.network.shared.metrics.get().is_some_and(|metrics| {
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            membership.voter_ids().all(|voter| voter != self.to)
                && membership
                    .non_write_voter_ids()
                    .nth(UNPACED_LEARNERS)
                    .is_some()
        })
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
        heartbeat_interval: Duration,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        // A message that was held replaces a heartbeat.
        let pacing = &self.network.shared.pacing;
        let is_heartbeat =
            self.next_heartbeat.is_some() || pacing.wait(self.to, self.is_paced(), &request).await;
        let metrics = self.network.shared.metrics.get();
        // openraft sends no further heartbeat to this node until the current one has returned.
        let deadline = match self.next_heartbeat {
            Some(_) => HEARTBEAT_TIMEOUT_INTERVALS * heartbeat_interval,
            None => APPEND_DEADLINE,
        };
        let call = self.call(&request, deadline, |mut peer, mut message| {
            if let Some(metrics) = metrics {
                let age = quorum_age(&metrics.borrow_watched());
                let age_ms = age.map_or(u64::MAX, |age| age.as_millis() as u64);
                message.metadata_mut().insert(QUORUM_KEY, age_ms.into());
            }
            if is_heartbeat && let Some(address) = self.own_address() {
                message.metadata_mut().insert(ADDRESS_KEY, address);
            }
            async move { peer.append_entries(message).await }
        });
        let response: AppendResponse = call.await?;
        response.into_result(&request).map_err(rpc_error)
    }

    fn own_address(&self) -> Option<AsciiMetadataValue> {
        self.network.shared.nodes.addresses.own().parse().ok()
    }

    async fn call<M: Codec, A: Codec, F>(
        &self,
        message: &M,
        deadline: Duration,
        send: impl FnOnce(RaftClient<Channel>, Request<Message>) -> F,
    ) -> Result<A, RpcError>
    where
        F: Future<Output = Result<Response<Message>, Status>>,
    {
        self.network
            .call(self.to, &self.first_address, deadline, message, send)
            .await
            .map_err(rpc_error)
    }
}

pub(super) fn rpc_error(error: Error) -> RpcError {
    match error {
        Error::Unreachable { .. } | Error::Unsupported(_) => {
            RPCError::Unreachable(Unreachable::new(&error))
        }
        error => RPCError::Network(NetworkError::new(&error)),
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        if self.skips_heartbeat(option.soft_ttl()) {
            // Report the heartbeat as lost. A faked success could be counted for a node that has
            // just become a voter.
            let skipped = io::Error::other("a learner needs no heartbeat yet");
            return Err(RPCError::Network(NetworkError::new(&skipped)));
        }
        self.append(request, option.hard_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        if self.next_heartbeat.is_some() {
            return stream_append_sequential(self, requests, option);
        }
        let this = &*self;
        let interval = option.hard_ttl();
        let send = move |request| this.append(request, interval);
        let responses = pipeline::responses(requests, move || !this.is_paced(), send);
        Box::pin(ready(Ok(responses.boxed())))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.network.require(Stage::votes).map_err(rpc_error)?;
        self.call(
            &Candidacy::from(request),
            option.soft_ttl(),
            |mut peer, message| async move { peer.vote(message).await },
        )
        .await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.network.require(Stage::votes).map_err(rpc_error)?;
        self.call(
            &Candidacy::from(request),
            option.soft_ttl(),
            |mut peer, message| async move { peer.pre_vote(message).await },
        )
        .await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<openraft::raft::TransferLeaderResponse<TypeConfig>, RpcError> {
        // An empty response means that the node accepted the transfer.
        let taken: Empty = self
            .call(
                &request,
                option.soft_ttl(),
                |mut peer, message| async move { peer.transfer_leader(message).await },
            )
            .await?;
        debug_assert!(taken.is_empty());
        Ok(Ok(()))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.send_snapshot(vote, snapshot, cancel).await
    }
}
