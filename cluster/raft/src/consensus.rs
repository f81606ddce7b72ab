//! Implementation of [`Consensus`] on top of Raft.
//!
//! Proposals are handled by [`proposals`](crate::proposals), and read barriers by
//! [`read_index`](crate::proposals::read_index).
//!
//! Invariants:
//!
//! - A proposal keeps its request id when it is resent, so it is applied only once.
//! - A caller gets its response once the entry has been applied on this node.
//! - A read barrier is only completed by a round that started after the barrier was requested.

use std::{io, sync::Arc, time::Duration};

use async_trait::async_trait;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use rand::seq::IteratorRandom;
use tokio::{
    sync::{Semaphore, mpsc, oneshot, watch},
    time::{Instant, timeout, timeout_at},
};
use tracing::{Instrument, Span};
use weir_core::{ClusterId, Error, NodeId, blocking, entropy, types::error::QuorumError};
use weir_metadata::{
    ClusterState, Command, Ref, RefKey, RequestId, Response,
    consensus::{Consensus, Roles},
    freshness::Freshness,
    history::Author,
    records::{Record, RecordKey},
};
use weir_proto::cluster::raft_server::RaftServer;
use weir_replication::peer::identity::RemovalNotice;

use crate::{
    Raft,
    clock::Clocks,
    confirmation::Grants,
    membership::{
        addresses::Addresses,
        audit::Audit,
        contact::Contact,
        gate::{Gate, Stage, UnknownVoter},
        leader_liveness::LeaderLiveness,
    },
    proposals::{Pending, in_flight::InFlight, relay},
    startup::Threads,
    state_machine::StateMachine,
    transport::{Network, Service, into_server},
    types::{LogId, Proposal, TypeConfig},
};

/// Maximum number of queued proposals. Further callers wait.
pub(crate) const QUEUE_LIMIT: usize = 8_192;
/// Maximum number of bytes of text in one proposal. The size limits of the log, of messages and of
/// row batches are multiples of this value, and the services' own limits are lower.
pub(crate) const PROPOSAL_BYTES: usize = 4 << 20;

/// Deadline of one request to the leader. It is shorter than the callers' timeout, which leaves
/// time to try another node if the leader does not respond.
pub(crate) const LEADER_DEADLINE: Duration = Duration::from_secs(2);

/// Lower bound of the timeout for proposals and read barriers. With a timeout shorter than one Raft
/// round nothing could be committed, not even a change that raises the timeout.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Advice appended to messages about an unresponsive majority.
pub(crate) const LOST_MAJORITY_HINT: &str =
    "if the majority is permanently lost, see `weir recover --help`";

/// This node's running Raft instance.
pub struct RaftConsensus {
    pub(crate) me: NodeId,
    pub(crate) raft: Raft,
    pub(super) cluster: ClusterId,
    pub(crate) machine: StateMachine,
    pub(crate) network: Network,
    pub(crate) gate: Gate,
    pub(crate) contact: Contact,
    pub(crate) addresses: Addresses,
    pub(crate) clocks: Clocks,
    pub(crate) grants: Grants,
    /// What the last comparison of this node's rows with those of the voters has found.
    pub(crate) audit: Mutex<Audit>,
    pub(crate) unknown_voter: UnknownVoter,
    pub(crate) removal_notice: RemovalNotice,
    /// Minimum election timeout. After a majority has responded to this leader, no other node can
    /// be elected for this long.
    pub(crate) election_min: Duration,
    pub(super) liveness: LeaderLiveness,
    /// How long a leader is still reported after a majority last acknowledged it.
    pub(super) liveness_limit: Duration,
    pub(super) proposals: mpsc::Sender<Pending>,
    pub(super) barriers: mpsc::Sender<Waiter<()>>,
    /// Permits that limit how many snapshots are received concurrently.
    pub(super) receiving: Arc<Semaphore>,
    pub(super) in_flight: InFlight,
    /// Raft's threads, which are taken out on shutdown. A blocking mutex, held only for that
    /// `take`.
    pub(super) threads: Mutex<Option<Threads>>,
}

/// Channel that delivers a result to a waiting caller.
pub(crate) type Waiter<T> = oneshot::Sender<Result<T, Error>>;

impl RaftConsensus {
    /// Calls `on_term` with each term in which this node is the leader, until Raft stops.
    #[cfg(all(test, tokio_unstable))]
    pub(crate) async fn watch_terms_led(&self, on_term: impl Fn(u64)) {
        let mut changes = self.raft.metrics();
        loop {
            let metrics = self.metrics();
            if metrics.state == openraft::ServerState::Leader && metrics.running_state.is_ok() {
                on_term(metrics.current_term);
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns Raft's gRPC service, to be served on the peer listener.
    pub fn service(&self) -> RaftServer<Service> {
        into_server(self.handler())
    }

    /// Returns the handler for Raft messages from other nodes.
    pub(crate) fn handler(&self) -> Service {
        Service {
            cluster: self.cluster,
            me: self.me,
            raft: self.raft.clone(),
            state: self.machine.state(),
            machine: self.machine.clone(),
            gate: self.gate.clone(),
            unknown_voter: self.unknown_voter.clone(),
            liveness: self.liveness.clone(),
            liveness_limit: self.liveness_limit,
            contact: self.contact.clone(),
            addresses: self.addresses.clone(),
            clocks: self.clocks.clone(),
            in_flight: self.in_flight.clone(),
            network: self.network.clone(),
            grants: self.grants.clone(),
            receiving: Arc::clone(&self.receiving),
        }
    }

    /// Stops Raft on this node.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
        if let Err(error) = self.machine.close() {
            tracing::warn!(%error, "applied state was not closed; it may have to be rebuilt");
        }
        drop(self.threads().take());
    }

    /// Stops Raft, and waits until its threads have finished writing files.
    pub async fn shutdown_and_join(&self) {
        let threads = self.threads().take();
        self.shutdown().await;
        if let Some(threads) = threads {
            // This only fails when the runtime is shutting down.
            let _ = blocking::run(move || threads.join()).await;
        }
    }

    /// Returns the reason why this node does not vote, or cannot commit changes although there is a
    /// leader. Returns `None` if it can do both.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        if let Err(error) = self.metrics().running_state {
            return Some(format!("Raft has stopped on the node; restart it: {error}"));
        }
        let restriction = self.gate.stage().restriction().map(String::from);
        restriction
            .or_else(|| self.audit.lock().trouble().map(String::from))
            .or_else(|| self.contact.fault().map(|(_, fault)| fault.to_string()))
    }

    /// Fails while this node's refs are missing or may differ from the cluster's.
    pub(crate) fn check_refs(&self) -> Result<(), Error> {
        self.network.require(Stage::serves_refs)?;
        match *self.audit.lock() {
            damaged @ Audit::Damaged => Err(Error::Unreachable {
                node: self.me,
                cause: damaged.trouble().unwrap_or_default().into(),
            }),
            Audit::Agreed | Audit::Undecided => Ok(()),
        }
    }

    /// Returns the id of the last log entry that has been flushed to this node's disk.
    pub(crate) fn last_flushed(&self) -> Option<LogId> {
        self.raft.watch_log_progress().get()?.last_log_id
    }

    /// Returns a copy of Raft's metrics, so that the caller holds no lock while reading them.
    pub(crate) fn metrics(&self) -> openraft::RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    fn request_timeout(&self) -> Duration {
        let timeout_ms = self.machine.state().borrow().settings.ref_patience_ms;
        Duration::from_millis(timeout_ms.into()).max(MIN_TIMEOUT)
    }

    /// Returns the known leader, or else a random other node, which may know the leader. The
    /// fallback is needed because a node whose address has changed hears from no leader until it
    /// has announced the new address.
    pub(crate) fn probable_leader(&self) -> Option<u64> {
        self.leader().or_else(|| {
            let nodes = self.addresses.nodes(&self.machine.state().borrow());
            let others = nodes.into_iter().filter(|id| *id != self.me);
            others.choose(&mut entropy::rng()).map(|id| id.0)
        })
    }

    pub(crate) fn last_applied(&self) -> u64 {
        *self.machine.applied().borrow()
    }

    /// Returns the last known leader, whether or not a majority still follows it.
    pub(crate) fn leader(&self) -> Option<u64> {
        leader_of(&self.raft.metrics().borrow_watched())
    }

    /// Queues a request and waits for its response, up to the timeout in the cluster settings.
    async fn submit<T, W>(
        &self,
        doing: &'static str,
        queue: &mpsc::Sender<W>,
        make: impl FnOnce(Waiter<T>) -> W,
    ) -> Result<T, Error> {
        let (responder, receiver) = oneshot::channel();
        let deadline = Instant::now() + self.request_timeout();
        let stopped = || Error::Unreachable {
            node: self.me,
            cause: "raft on this node has stopped; restart the node, or use another".into(),
        };
        // This node no longer applies entries, so waiting would be pointless.
        if self.metrics().running_state.is_err() {
            return Err(stopped());
        }
        let call = async {
            queue.send(make(responder)).await.map_err(|_| stopped())?;
            receiver.await.unwrap_or_else(|_| Err(stopped()))
        };
        timeout_at(deadline, call)
            .await
            .unwrap_or_else(|_| Err(self.no_quorum(doing)))
    }

    fn no_quorum(&self, doing: &'static str) -> Error {
        let metrics = self.metrics();
        let voters: Vec<_> = metrics.membership_config.membership().voter_ids().collect();
        let cause = match leader_of(&metrics) {
            Some(id) if id != self.me.0 => {
                format!("the leader, node {}, does not respond", NodeId(id))
            }
            Some(_) => "it is the leader, but a majority of voters does not respond".to_owned(),
            None => "it knows no leader; is a majority of voters up?".to_owned(),
        };
        Error::NoQuorum(QuorumError {
            doing,
            needed: voters.len() / 2 + 1,
            got: usize::from(voters.contains(&self.me.0)),
            causes: vec![(self.me, format!("{cause} ({LOST_MAJORITY_HINT})"))],
        })
    }
}

#[async_trait]
impl Consensus for RaftConsensus {
    async fn propose(&self, command: Command) -> Result<Response, Error> {
        // The leader sets the time.
        let command = self
            .machine
            .state()
            .borrow()
            .attributed(command, Author::default(), 0);
        let bytes = command.text_bytes();
        if bytes > PROPOSAL_BYTES {
            return Err(Error::Invalid(format!(
                "keys of {bytes} bytes in one change, at most {PROPOSAL_BYTES} are allowed"
            )));
        }
        let check_version = || command.check_version(self.machine.state().borrow().version);
        if check_version().is_err() {
            // This node may not have applied the entry that set the version yet.
            self.barrier().await?;
        }
        if let Err(reason) = check_version() {
            return Ok(Response::Refused { reason });
        }
        if !command.is_about_refs() && relay::is_needed(self) {
            let relayed = timeout(self.request_timeout(), relay::propose(self, command));
            let doing = "commit a change through other nodes";
            return relayed.await.map_err(|_| self.no_quorum(doing));
        }
        let request = RequestId(entropy::random());
        let proposal = Proposal { request, command };
        self.submit("commit a change", &self.proposals, |responder| Pending {
            proposal,
            responder,
            span: Span::current(),
        })
        .instrument(tracing::debug_span!("propose"))
        .await
    }

    async fn opened(&self) -> Result<(), Error> {
        self.check_refs()
    }

    async fn barrier(&self) -> Result<(), Error> {
        self.check_refs()?;
        self.submit("confirm a read", &self.barriers, |responder| responder)
            .instrument(tracing::debug_span!("read_barrier"))
            .await
    }

    fn freshness(&self) -> Freshness {
        let state = self.machine.state();
        self.machine
            .confirmation()
            .freshness(self.me, &state.borrow())
    }

    fn serve_alone(&self) {
        self.machine.confirmation().waive();
    }

    async fn enforced(&self) -> Result<(), Error> {
        self.wait_for_members().await
    }

    async fn compacted(&self) {
        self.machine.wait_compacted().await;
    }

    fn ref_bytes(&self) -> u64 {
        self.machine.ref_bytes()
    }

    fn applied_ref(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        self.check_refs()?;
        blocking::in_place(|| self.machine.get_ref(key))
    }

    async fn applied_refs(
        &self,
        after: Option<&RefKey>,
        limit: usize,
    ) -> Result<Vec<(RefKey, Ref)>, Error> {
        self.check_refs()?;
        let machine = self.machine.clone();
        let after = after.cloned();
        let page = blocking::run(move || machine.refs_after(after.as_ref(), limit)).await;
        let page = page.map_err(io::Error::other).and_then(|page| page);
        page.map_err(|error| Error::io("cannot read refs from applied state", error))
    }

    fn applied_record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        self.check_refs()?;
        blocking::in_place(|| self.machine.get_record(key))
    }

    async fn applied_records(
        &self,
        after: Option<&RecordKey>,
        limit: usize,
    ) -> Result<Vec<(RecordKey, Record)>, Error> {
        self.check_refs()?;
        let machine = self.machine.clone();
        let after = after.cloned();
        let page = blocking::run(move || machine.records_after(after.as_ref(), limit)).await;
        let page = page.map_err(io::Error::other).and_then(|page| page);
        page.map_err(|error| Error::io("cannot read records from applied state", error))
    }

    fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.machine.state()
    }

    fn roles(&self) -> Roles {
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let leader = self.liveness.live_leader(&metrics, self.liveness_limit);
        let is_usable =
            |leader: &NodeId| self.may_vote() && self.contact.fault_with(*leader).is_none();
        Roles {
            leader: leader.filter(is_usable),
            voters: membership.voter_ids().map(NodeId).collect(),
            learners: membership.non_write_voter_ids().map(NodeId).collect(),
            term: metrics.current_term,
            last_applied: metrics.last_applied.map_or(0, |last| last.index),
        }
    }

    fn now(&self) -> Option<u64> {
        if self.raft.is_leader() {
            Some(self.clocks.as_leader(self.raft.voter_ids()).earliest)
        } else {
            self.clocks.as_follower()
        }
    }
}

/// Returns the last known leader, or `None` if Raft has stopped on this node and its information is
/// therefore stale.
fn leader_of(metrics: &openraft::RaftMetrics<TypeConfig>) -> Option<u64> {
    match &metrics.running_state {
        Ok(()) => metrics.current_leader,
        Err(_) => None,
    }
}
