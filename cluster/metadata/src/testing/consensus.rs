//! A single-node, in-memory [`Consensus`] for tests. It applies the real rules, without a disk or
//! network.
//!
//! Tests can simulate the loss and return of the quorum, to check how a service behaves in a
//! minority.

use std::{
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::watch;
use weir_core::{ClusterId, Error, NodeId, types::error::QuorumError};

use crate::{
    ClusterState, ClusterVersion, Command, Member, MemberStatus, Ref, RefKey, Response, Settings,
    apply::apply,
    consensus::{Consensus, Roles, cluster_now},
    history::Author,
    records::{MemoryRows, Record, RecordKey},
};

/// In-memory consensus: one node, one mutex, no log.
pub struct MemoryConsensus {
    node: NodeId,
    // A blocking mutex: applying is short and synchronous, never held across an await.
    applied: Mutex<Applied>,
    state: watch::Sender<Arc<ClusterState>>,
    quorum: AtomicBool,
    /// `true` if all members are reported as voters, rather than only this node.
    all_vote: AtomicBool,
    barriers: AtomicU64,
    now: Mutex<Option<u64>>,
}

#[derive(Default)]
struct Applied {
    state: ClusterState,
    rows: MemoryRows,
    revision: u64,
}

/// Returns the command that creates a cluster at the newest version, without access rules.
#[must_use]
pub fn init_cluster(cluster: ClusterId, settings: Settings) -> Command {
    Command::InitCluster {
        cluster,
        version: ClusterVersion::NEWEST,
        settings,
        access: String::new(),
    }
}

/// Returns an active member in its own zone.
#[must_use]
pub fn member(number: u64) -> Member {
    Member {
        name: format!("node-{number}"),
        zone: format!("zone-{number}"),
        host: format!("host-{number}"),
        weight: 1,
        peer_address: "127.0.0.1:1".into(),
        client_address: "127.0.0.1:2".into(),
        admin_address: "127.0.0.1:3".into(),
        status: MemberStatus::Active,
        boot: 0,
    }
}

impl MemoryConsensus {
    /// Creates a node that does not belong to a cluster yet.
    #[must_use]
    pub fn empty(node: NodeId) -> Self {
        Self {
            node,
            applied: Mutex::default(),
            state: watch::Sender::new(Arc::default()),
            quorum: AtomicBool::new(true),
            all_vote: AtomicBool::new(false),
            barriers: AtomicU64::new(0),
            now: Mutex::default(),
        }
    }

    /// Creates a cluster with one epoch in which all members are active. The first member is this
    /// node.
    pub fn founded(settings: Settings, members: Vec<(NodeId, Member)>) -> Result<Self, Error> {
        let Some((node, _)) = members.first() else {
            return Err(Error::Invalid("a cluster has at least one member".into()));
        };
        let this = Self::empty(*node);
        let cluster = ClusterId(1);
        this.apply(init_cluster(cluster, settings))?;
        let nodes = members.iter().map(|(id, _)| *id).collect();
        for (id, member) in members {
            this.apply(Command::AddMember { id, member })?;
        }
        this.apply(Command::Activate { nodes })?;
        Ok(this)
    }

    /// Simulates the loss or return of the quorum. Without a quorum, proposals and barriers fail
    /// immediately with [`Error::NoQuorum`], and the applied state stays readable.
    pub fn set_quorum(&self, there: bool) {
        self.quorum.store(there, Ordering::SeqCst);
    }

    /// Freezes the cluster time at the Unix time `now`. Until this is called, the machine's clock
    /// is used.
    pub fn set_now(&self, now: u64) {
        *self.now.lock() = Some(now);
    }

    /// Reports all members as voters from now on.
    pub fn promote_all(&self) {
        self.all_vote.store(true, Ordering::SeqCst);
    }

    /// Returns the number of completed read barriers, so that tests can see which calls use them.
    #[must_use]
    pub fn barriers(&self) -> u64 {
        self.barriers.load(Ordering::SeqCst)
    }

    fn apply(&self, command: Command) -> Result<Response, Error> {
        let mut applied = self.applied.lock();
        let Applied {
            state,
            rows,
            revision,
        } = &mut *applied;
        *revision += 1;
        let effects = apply(state, rows, *revision, command)?;
        rows.write(&effects);
        if effects.changed {
            self.state.send_replace(Arc::new(state.clone()));
        }
        Ok(effects.response)
    }

    fn need_quorum(&self, doing: &'static str) -> Result<(), Error> {
        if self.quorum.load(Ordering::SeqCst) {
            return Ok(());
        }
        Err(Error::NoQuorum(QuorumError {
            doing,
            needed: 1,
            got: 0,
            causes: vec![(self.node, "its quorum was taken away".into())],
        }))
    }
}

#[async_trait]
impl Consensus for MemoryConsensus {
    async fn propose(&self, command: Command) -> Result<Response, Error> {
        self.need_quorum("agree on a change")?;
        let command = self
            .state
            .borrow()
            .attributed(command, Author::default(), cluster_now(self));
        self.apply(command)
    }

    async fn barrier(&self) -> Result<(), Error> {
        self.need_quorum("confirm a read")?;
        self.barriers.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    fn applied_ref(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        Ok(self.applied.lock().rows.refs.get(key).cloned())
    }

    async fn applied_refs(
        &self,
        after: Option<&RefKey>,
        limit: usize,
    ) -> Result<Vec<(RefKey, Ref)>, Error> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let applied = self.applied.lock();
        let page = applied
            .rows
            .refs
            .range::<RefKey, _>((from, Bound::Unbounded));
        let page = page.map(|(key, row)| (key.clone(), row.clone()));
        Ok(page.take(limit).collect())
    }

    fn applied_record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        Ok(self.applied.lock().rows.records.get(key).cloned())
    }

    async fn applied_records(
        &self,
        after: Option<&RecordKey>,
        limit: usize,
    ) -> Result<Vec<(RecordKey, Record)>, Error> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let applied = self.applied.lock();
        let page = applied
            .rows
            .records
            .range::<RecordKey, _>((from, Bound::Unbounded));
        let page = page.map(|(key, record)| (key.clone(), record.clone()));
        Ok(page.take(limit).collect())
    }

    fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state.subscribe()
    }

    fn now(&self) -> Option<u64> {
        *self.now.lock()
    }

    fn roles(&self) -> Roles {
        let quorum = self.quorum.load(Ordering::SeqCst);
        let applied = self.applied.lock();
        let others = applied.state.members.keys().copied();
        let mut learners: Vec<_> = others.filter(|id| *id != self.node).collect();
        let mut voters = vec![self.node];
        if self.all_vote.load(Ordering::SeqCst) {
            voters.append(&mut learners);
        }
        Roles {
            leader: quorum.then_some(self.node),
            voters,
            learners,
            term: 1,
            last_applied: applied.revision,
        }
    }
}

#[cfg(test)]
mod tests {
    use weir_core::Digest;

    use super::*;
    use crate::testing::commands::set_refs;
    use crate::{RefKind, RefValue, testing::states::joining_member as member};

    #[tokio::test]
    async fn a_lost_quorum_stops_proposals_and_barriers_but_not_reads() {
        let members = vec![(NodeId(1), member("one", "a"))];
        let consensus = MemoryConsensus::founded(Settings::default(), members).unwrap();
        let key = RefKey::new(RefKind::Blob, "", "urn:x", vec![]);
        let set = set_refs(
            vec![key.clone()],
            RefValue {
                digest: Digest::of(b"x"),
                manifest: None,
                index_only: false,
                expire_at: None,
                pushed_at: 0,
                pushed_by: String::new(),
            },
        );
        let Response::Done { revision } = consensus.propose(set.clone()).await.unwrap() else {
            panic!("a push was rejected");
        };
        consensus.set_quorum(false);
        let error = consensus.propose(set).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)), "{error}");
        let error = consensus.barrier().await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum(_)), "{error}");
        assert_eq!(consensus.roles().leader, None);
        let row = consensus.applied_ref(&key).unwrap().unwrap();
        assert_eq!(row.revision, revision);
        consensus.set_quorum(true);
        consensus.barrier().await.unwrap();
        assert_eq!(consensus.barriers(), 1);
    }

    #[tokio::test]
    async fn watchers_see_each_change_of_state_once_it_is_acknowledged() {
        let consensus = MemoryConsensus::empty(NodeId(1));
        let mut state = consensus.state();
        consensus
            .propose(init_cluster(ClusterId(7), Settings::default()))
            .await
            .unwrap();
        assert!(state.has_changed().unwrap());
        assert_eq!(state.borrow_and_update().cluster, Some(ClusterId(7)));
    }
}
