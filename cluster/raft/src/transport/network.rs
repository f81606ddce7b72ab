//! Sends Raft messages to the other nodes.
//!
//! Raft has dedicated connections, so that bulk traffic never delays a heartbeat. Every message
//! names its cluster and recipient ([`weir_replication::peer::identity`]), and every call has a
//! deadline. A peer that cannot be reached is reported as unreachable, which makes openraft back
//! off. After any other error, openraft would retry immediately.

use std::{
    collections::HashMap,
    future::Future,
    sync::{Arc, OnceLock},
    time::Duration,
};

use openraft::{RaftNetworkFactory, alias::WatchReceiverOf};
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};
use tonic::{Code, Request, Response, Status};
use weir_core::{ClusterId, Error, NodeId, report::Report};
use weir_metadata::{
    ClusterState,
    apply::MAX_MEMBERS,
    membership::{CheckIn, Start},
};
use weir_proto::cluster::{
    Payload as Message, ReportRequest, peer_client::PeerClient, raft_client::RaftClient,
};
use weir_replication::peer::{
    check_in_answer, check_in_message,
    dial::{Channel, Dial},
    identity::{self, RemovalNotice, is_misdirected, stamp},
    link::Link,
};

use super::{
    CANNOT_CALL_KEY, CLOCK_KEY, MESSAGE_LIMIT_BYTES, Pacing, TERM_KEY,
    messages::{Empty, ForwardResponse, ReadIndexResponse},
    peer::Peer,
};
use crate::{
    clock::Clocks,
    codec::{self, Codec},
    membership::{
        addresses::Addresses,
        comparison::{Comparison, History},
        contact::Contact,
        gate::{Gate, Stage},
    },
    snapshot::Snapshots,
    state_machine::CommittedState,
    types::{Proposal, RaftNode, TypeConfig},
};

pub(super) type Client = RaftClient<Channel>;

/// Connections to the other nodes. Clones share them.
#[derive(Clone)]
pub(crate) struct Network {
    pub(super) shared: Arc<NetworkState>,
    lane: Lane,
}

/// Selects one of the two connections to a node.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Lane {
    Messages,
    /// Heartbeats must not queue behind a snapshot. If the leader needs the receiver for its
    /// majority, it would lose its lease, and openraft would restart the transfer every time.
    Snapshots,
}

/// The dependencies from which a [`Network`] is built.
pub(crate) struct NetworkParts {
    pub(crate) cluster: ClusterId,
    pub(crate) me: NodeId,
    pub(crate) state: watch::Receiver<Arc<ClusterState>>,
    pub(crate) dial: Dial,
    pub(crate) gate: Gate,
    pub(crate) clocks: Clocks,
    pub(crate) contact: Contact,
    pub(crate) addresses: Addresses,
    pub(crate) removal_notice: RemovalNotice,
    pub(crate) snapshots: Snapshots,
}

pub(super) struct NetworkState {
    pub(super) nodes: NetworkParts,
    /// The connection to each node. A blocking mutex, held only for map operations and never
    /// across an await.
    links: Mutex<HashMap<(u64, Lane), Arc<Link>>>,
    /// Raft's metrics, which are set once Raft is running.
    pub(super) metrics: OnceLock<Metrics>,
    pub(super) pacing: Pacing,
}

type Metrics = WatchReceiverOf<TypeConfig, openraft::RaftMetrics<TypeConfig>>;

impl Network {
    pub(crate) fn new(nodes: NetworkParts) -> Self {
        let shared = NetworkState {
            nodes,
            links: Mutex::default(),
            metrics: OnceLock::new(),
            pacing: Pacing::default(),
        };
        Self {
            shared: Arc::new(shared),
            lane: Lane::Messages,
        }
    }

    /// Returns a handle whose calls use the connections for snapshots.
    pub(super) fn for_snapshots(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            lane: Lane::Snapshots,
        }
    }

    /// Attaches Raft's metrics. A leader uses them to state in its messages when a majority last
    /// acknowledged it.
    pub(crate) fn attach_metrics(&self, metrics: Metrics) {
        // This is only called once, when Raft starts.
        let _ = self.shared.metrics.set(metrics);
    }

    pub(crate) fn pacing(&self) -> Pacing {
        self.shared.pacing.clone()
    }

    pub(crate) fn dial(&self) -> Dial {
        Arc::clone(&self.shared.nodes.dial)
    }

    /// Sends a check-in request to another node, even while the gate is closed.
    pub(crate) async fn check_in(
        &self,
        to: NodeId,
        address: &str,
        start: &Start,
        deadline: Duration,
    ) -> Result<CheckIn, Error> {
        let message = check_in_message(self.shared.nodes.me, start);
        let call = self.send(to.0, address, deadline, message, |channel, request| async {
            PeerClient::new(channel).check_in(request).await
        });
        Ok(check_in_answer(call.await?))
    }

    /// Sends this node's history to another node for comparison, even while the gate is closed.
    /// Fails with [`Error::Unsupported`] if that node's version cannot compare histories.
    pub(crate) async fn compare(
        &self,
        to: NodeId,
        address: &str,
        history: &History,
        deadline: Duration,
    ) -> Result<Comparison, Error> {
        let data = codec::encode(history).into();
        let call = self.send(
            to.0,
            address,
            deadline,
            Message { data },
            |channel, request| async { client(channel).compare(request).await },
        );
        codec::decode(&call.await?.data)
    }

    /// Fetches a member's status report.
    pub(crate) async fn report(&self, to: NodeId, deadline: Duration) -> Result<Report, Error> {
        let call = self.send(
            to.0,
            "",
            deadline,
            ReportRequest {},
            |channel, request| async { PeerClient::new(channel).report(request).await },
        );
        call.await
    }

    /// Forwards proposals to the presumed leader.
    pub(crate) async fn forward(
        &self,
        to: u64,
        proposals: &Vec<Proposal>,
        deadline: Duration,
    ) -> Result<ForwardResponse, Error> {
        self.call(
            to,
            "",
            deadline,
            proposals,
            |mut peer, message| async move { peer.forward(message).await },
        )
        .await
    }

    /// Requests the read index from the presumed leader, and tells it this node's term.
    pub(crate) async fn read_index(
        &self,
        to: u64,
        term: Option<u64>,
        deadline: Duration,
    ) -> Result<ReadIndexResponse, Error> {
        let nothing = Empty::new();
        self.call(
            to,
            "",
            deadline,
            &nothing,
            |mut peer, mut message| async move {
                if let Some(term) = term {
                    message.metadata_mut().insert(TERM_KEY, term.into());
                }
                peer.read_index(message).await
            },
        )
        .await
    }

    /// Fetches the cluster state that another node has applied.
    pub(crate) async fn agreed_state(
        &self,
        from: u64,
        deadline: Duration,
    ) -> Result<CommittedState, Error> {
        let nothing = Empty::new();
        let fetch = |mut peer: Client, message| async move { peer.agreed_state(message).await };
        self.call(from, "", deadline, &nothing, fetch).await
    }

    /// Lets the next Raft message to a node connect immediately, even if the last attempt failed.
    pub(crate) fn end_backoff(&self, node: NodeId) {
        if let Some(link) = self.shared.links.lock().get(&(node.0, Lane::Messages)) {
            link.end_backoff();
        }
    }

    /// Returns the link to a node at its current address. For a node that is not in the node table
    /// yet, it uses `first_address`, or else the address in that node's last heartbeat.
    fn link(&self, to: u64, first_address: &str) -> Result<Arc<Link>, Error> {
        let node = NodeId(to);
        let nodes = &self.shared.nodes;
        let known = nodes.addresses.of(&nodes.state.borrow(), node);
        let address = known
            .or_else(|| (!first_address.is_empty()).then(|| first_address.to_owned()))
            .or_else(|| nodes.contact.address_of(node));
        let Some(address) = address else {
            let cause = "its address is not known".to_owned();
            return Err(Error::Unreachable { node, cause });
        };
        let mut links = self.shared.links.lock();
        if let Some(link) = links.get(&(to, self.lane))
            && link.address() == address
        {
            return Ok(Arc::clone(link));
        }
        let link = Arc::new(Link::new(node, address));
        // Most of so many links lead to former members. The others are opened again when needed.
        if links.len() >= 4 * MAX_MEMBERS {
            links.clear();
        }
        links.insert((to, self.lane), Arc::clone(&link));
        Ok(link)
    }

    /// Encodes and sends one message, and decodes the response.
    pub(super) async fn call<M: Codec, A: Codec, F>(
        &self,
        to: u64,
        first_address: &str,
        deadline: Duration,
        message: &M,
        send: impl FnOnce(Client, Request<Message>) -> F,
    ) -> Result<A, Error>
    where
        F: Future<Output = Result<Response<Message>, Status>>,
    {
        let data = codec::encode(message).into();
        let response = self
            .send_raft(to, first_address, deadline, Message { data }, send)
            .await?;
        codec::decode(&response.data)
    }

    /// Sends a Raft message. Fails while the gate is closed.
    pub(super) async fn send_raft<M, F>(
        &self,
        to: u64,
        first_address: &str,
        deadline: Duration,
        message: M,
        send: impl FnOnce(Client, Request<M>) -> F,
    ) -> Result<Message, Error>
    where
        F: Future<Output = Result<Response<Message>, Status>>,
    {
        self.require(Stage::is_connected)?;
        self.send(to, first_address, deadline, message, |channel, request| {
            send(client(channel), request)
        })
        .await
    }

    /// Fails unless `holds` is true for the gate's current stage.
    pub(crate) fn require(&self, holds: impl Fn(Stage) -> bool) -> Result<(), Error> {
        let nodes = &self.shared.nodes;
        nodes
            .gate
            .require(holds)
            .map_err(|reason| Error::Unreachable {
                node: nodes.me,
                cause: reason.into(),
            })
    }

    /// Sends a message over the connection to node `to`, and fails if there is no response within
    /// `deadline`.
    async fn send<M, A, F>(
        &self,
        to: u64,
        first_address: &str,
        deadline: Duration,
        message: M,
        send: impl FnOnce(Channel, Request<M>) -> F,
    ) -> Result<A, Error>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let node = NodeId(to);
        let nodes = &self.shared.nodes;
        let link = self.link(to, first_address)?;
        let called = async {
            let connection = link.connection(&nodes.dial).await?;
            let mut request = Request::new(message);
            stamp(&mut request, nodes.cluster, nodes.me, node);
            match send(connection.channel.clone(), request).await {
                Ok(response) => {
                    if let Some(clock) = identity::value(response.metadata(), CLOCK_KEY) {
                        nodes.clocks.record(to, clock);
                    }
                    if response.metadata().contains_key(CANNOT_CALL_KEY) {
                        nodes.contact.record_complaint(node);
                    }
                    Ok(response.into_inner())
                }
                Err(status) if status.code() == Code::Unimplemented => Err(Error::Unsupported(
                    format!("node {node}: {}", status.message()),
                )),
                Err(status) => {
                    nodes.removal_notice.listen(&status);
                    if is_misdirected(&status) {
                        link.misdirected(&connection, status.message()).await;
                    } else if status.code() == Code::Unavailable {
                        link.forget(&connection).await;
                    }
                    let cause = status.message().to_owned();
                    Err(Error::Unreachable { node, cause })
                }
            }
        };
        timeout(deadline, called).await.unwrap_or_else(|_| {
            let cause = format!("no response within {deadline:?}");
            Err(Error::Unreachable { node, cause })
        })
    }
}

fn client(channel: Channel) -> Client {
    RaftClient::new(channel)
        .max_decoding_message_size(MESSAGE_LIMIT_BYTES)
        .max_encoding_message_size(MESSAGE_LIMIT_BYTES)
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &RaftNode) -> Peer {
        Peer {
            network: self.clone(),
            to: target,
            first_address: node.peer_address.clone(),
            next_heartbeat: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &RaftNode) -> Peer {
        let next_heartbeat = Some(tokio::time::Instant::now());
        Peer {
            next_heartbeat,
            ..self.new_client(target, node).await
        }
    }
}
