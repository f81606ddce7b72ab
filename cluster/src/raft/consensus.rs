//! [`Consensus`] over Raft.
//!
//! Proposals go by [`proposals`](crate::raft::proposals), read barriers by its
//! [`read_index`](crate::raft::proposals::read_index).
//!
//! Invariants: a proposal keeps its request id however often it is sent, so it
//! is applied once; a caller is answered when its entry is applied here; a
//! barrier is answered by a round that began after it was asked for.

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
use weir_proto::cluster::raft_server::RaftServer;
use weir_replication::peer::identity::RemovalNotice;
use weir_state::{
    ClusterState, Command, Ref, RefKey, RequestId, Response,
    consensus::{Consensus, Roles},
    history::Author,
    records::{Record, RecordKey},
};

use crate::raft::{
    Raft,
    clock::Clocks,
    membership::{
        addresses::Addresses,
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

/// Most proposals that are queued; beyond it callers wait.
pub(crate) const QUEUE_LIMIT: usize = 8_192;
/// Most bytes of text in one proposal. The log, messages and batches of the rows are
/// bounded by multiples of it; the services' own limits are below it.
pub(crate) const PROPOSAL_BYTES: usize = 4 << 20;

/// Deadline of one message to the leader. Less than the patience of callers, so that
/// another node can be asked if the leader is silent.
pub(crate) const LEADER_DEADLINE: Duration = Duration::from_secs(2);

/// Shortest wait of a call. With less than a round takes nothing would be agreed any more, not
/// even a longer patience.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The next step when a majority does not respond.
pub(crate) const IF_LOST: &str = "if the majority is permanently lost, see `weir recover --help`";

/// Raft on this node.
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
    pub(crate) unknown_voter: UnknownVoter,
    pub(crate) removal_notice: RemovalNotice,
    /// Shortest election timeout: no other node is elected sooner after this leader was
    /// answered.
    pub(crate) election_min: Duration,
    pub(super) liveness: LeaderLiveness,
    /// Time without a majority after which a leader is not reported any more.
    pub(super) liveness_limit: Duration,
    pub(super) proposals: mpsc::Sender<Pending>,
    pub(super) barriers: mpsc::Sender<Waiter<()>>,
    /// Permits for snapshots that are being received.
    pub(super) receiving: Arc<Semaphore>,
    pub(super) in_flight: InFlight,
    /// Taken when Raft stops. A blocking mutex: held for one `take`.
    pub(super) threads: Mutex<Option<Threads>>,
}

/// Channel to a caller that waits for an answer.
pub(crate) type Waiter<T> = oneshot::Sender<Result<T, Error>>;

impl RaftConsensus {
    /// Calls `told` with each term in which this node leads, until Raft stops.
    #[cfg(all(test, tokio_unstable))]
    pub(crate) async fn tell_terms_led(&self, told: impl Fn(u64)) {
        let mut changes = self.raft.metrics();
        loop {
            let metrics = self.metrics();
            if metrics.state == openraft::ServerState::Leader && metrics.running_state.is_ok() {
                told(metrics.current_term);
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Raft's gRPC service, for the peer listener.
    pub fn service(&self) -> RaftServer<Service> {
        into_server(self.handler())
    }

    /// Handler of Raft's messages from other nodes.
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
            pacing: self.network.pacing(),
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

    /// Stops Raft, and waits until none of its threads writes a file any more.
    pub async fn shutdown_and_join(&self) {
        let threads = self.threads().take();
        self.shutdown().await;
        if let Some(threads) = threads {
            // An error only when the runtime shuts down.
            let _ = blocking::run(move || threads.join()).await;
        }
    }

    /// The reason why this node does not vote, or cannot have anything agreed although there is a
    /// leader; none if neither is the case.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        if let Err(error) = self.metrics().running_state {
            return Some(format!("Raft has stopped on the node; restart it: {error}"));
        }
        let restriction = self.gate.stage().restriction().map(String::from);
        restriction.or_else(|| self.contact.fault().map(|(_, fault)| fault.to_string()))
    }

    /// Fails while this node's refs are missing, or may not be those of the cluster.
    pub(crate) fn check_refs(&self) -> Result<(), Error> {
        self.network.require(Stage::serves_refs)
    }

    /// The last entry that is on this node's disk.
    pub(crate) fn last_flushed(&self) -> Option<LogId> {
        self.raft.watch_log_progress().get()?.last_log_id
    }

    /// A copy of Raft's metrics, so that nothing is locked while they are read.
    pub(crate) fn metrics(&self) -> openraft::RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    fn patience(&self) -> Duration {
        let patience_ms = self.machine.state().borrow().settings.ref_patience_ms;
        Duration::from_millis(patience_ms.into()).max(MIN_TIMEOUT)
    }

    /// The leader, or else any other node, which may know it. A node whose address
    /// changed gets no message from a leader until it has announced the new one.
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

    /// The last known leader, whether or not a majority still follows it.
    pub(crate) fn leader(&self) -> Option<u64> {
        leader_of(&self.raft.metrics().borrow_watched())
    }

    /// Queues a request and waits for its answer, for as long as the settings allow.
    async fn ask<T, W>(
        &self,
        doing: &'static str,
        queue: &mpsc::Sender<W>,
        make: impl FnOnce(Waiter<T>) -> W,
    ) -> Result<T, Error> {
        let (answer, answered) = oneshot::channel();
        let deadline = Instant::now() + self.patience();
        let stopped = || Error::Unreachable {
            node: self.me,
            cause: "raft on this node has stopped; restart the node, or use another".into(),
        };
        // Nothing is applied here any more, so there is nothing to wait for.
        if self.metrics().running_state.is_err() {
            return Err(stopped());
        }
        let asked = async {
            queue.send(make(answer)).await.map_err(|_| stopped())?;
            answered.await.unwrap_or_else(|_| Err(stopped()))
        };
        timeout_at(deadline, asked)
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
            causes: vec![(self.me, format!("{cause} ({IF_LOST})"))],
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
        if let Err(reason) = self.machine.state().borrow().check_version(&command) {
            return Ok(Response::Refused { reason });
        }
        if !command.is_about_refs() && relay::is_needed(self) {
            let relayed = timeout(self.patience(), relay::propose(self, command));
            let doing = "commit a change through other nodes";
            return relayed.await.map_err(|_| self.no_quorum(doing));
        }
        let request = RequestId(entropy::random());
        let proposal = Proposal { request, command };
        self.ask("commit a change", &self.proposals, |answer| Pending {
            proposal,
            answer,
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
        self.ask("confirm a read", &self.barriers, |answer| answer)
            .instrument(tracing::debug_span!("read_barrier"))
            .await
    }

    fn applied_ref(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        self.check_refs()?;
        blocking::in_place(|| self.machine.get_ref(key))
    }

    async fn applied_refs(
        &self,
        after: Option<&RefKey>,
        most: usize,
    ) -> Result<Vec<(RefKey, Ref)>, Error> {
        self.check_refs()?;
        let (machine, after) = (self.machine.clone(), after.cloned());
        let page = blocking::run(move || machine.refs_after(after.as_ref(), most)).await;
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
        most: usize,
    ) -> Result<Vec<(RecordKey, Record)>, Error> {
        self.check_refs()?;
        let (machine, after) = (self.machine.clone(), after.cloned());
        let page = blocking::run(move || machine.records_after(after.as_ref(), most)).await;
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
            learners: membership.learner_ids().map(NodeId).collect(),
            term: metrics.current_term,
            last_applied: metrics.last_applied.map_or(0, |last| last.index),
        }
    }

    fn now(&self) -> Option<u64> {
        match self.raft.is_leader() {
            true => Some(self.clocks.as_leader(self.raft.voter_ids()).earliest),
            false => self.clocks.as_follower(),
        }
    }
}

/// The last known leader; none if Raft has stopped on this node, since that is
/// outdated then.
fn leader_of(metrics: &openraft::RaftMetrics<TypeConfig>) -> Option<u64> {
    match &metrics.running_state {
        Ok(()) => metrics.current_leader,
        Err(_) => None,
    }
}
