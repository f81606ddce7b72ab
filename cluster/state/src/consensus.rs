//! The interface between the services and Raft.

use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::watch;
use weir_core::{Error, NodeId, clock::unix_now};

use crate::{
    ClusterState, Command, Ref, RefKey, Response,
    records::{Record, RecordKey},
};

/// Agreement between the nodes on cluster state and refs.
///
/// Calls wait through an election, up to `settings.ref_patience_ms`, and then
/// answer [`Error::NoQuorum`].
#[async_trait]
pub trait Consensus: Send + Sync + 'static {
    /// Proposes a change. When it returns, the change is durable at a majority
    /// and applied on this node. After an error it may still happen. A proposal
    /// that is tried again inside is applied once.
    async fn propose(&self, command: Command) -> Result<Response, Error>;

    /// Read barrier: when it returns, everything acknowledged anywhere before the
    /// call is applied on this node.
    async fn barrier(&self) -> Result<(), Error>;

    /// Waits until refs can be read here, which takes a while after a start.
    async fn opened(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Reads a ref from this node's applied state, however old that is.
    fn applied_ref(&self, key: &RefKey) -> Result<Option<Ref>, Error>;

    /// Reads a page of at most `most` refs, in the order of their keys and from
    /// behind the key `after`, from this node's applied state. Reads the disk on
    /// another thread.
    async fn applied_refs(
        &self,
        after: Option<&RefKey>,
        most: usize,
    ) -> Result<Vec<(RefKey, Ref)>, Error>;

    /// Reads a record from this node's applied state. By default there are no records.
    fn applied_record(&self, _key: &RecordKey) -> Result<Option<Record>, Error> {
        Ok(None)
    }

    /// Reads a page of records, as [`Self::applied_refs`] reads refs. A record can take 100 KiB.
    async fn applied_records(
        &self,
        _after: Option<&RecordKey>,
        _most: usize,
    ) -> Result<Vec<(RecordKey, Record)>, Error> {
        Ok(Vec::new())
    }

    /// The agreed state without the refs, as applied on this node, and its changes.
    fn state(&self) -> watch::Receiver<Arc<ClusterState>>;

    /// The leader, voters and learners as this node sees them.
    fn roles(&self) -> Roles;

    /// Cluster time in Unix seconds, which one wrong clock does not move. None before this node
    /// has heard it from a leader.
    fn now(&self) -> Option<u64> {
        None
    }
}

/// Roles in Raft as one node sees them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Roles {
    /// None while nothing can be agreed through this node: it knows no leader that a majority
    /// follows, cannot call that leader, or does not keep up with it.
    pub leader: Option<NodeId>,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    pub term: u64,
    pub last_applied: u64,
}

/// Refs that were removed in one step, and why.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RemovedRefs {
    pub keys: Vec<RefKey>,
    pub why: String,
    /// Index of the command in the log: the same removal may be told again after a restart.
    pub index: u64,
}

/// Function that is told of removals as they are applied here. It must not block.
pub type RemovedRefsSink = Arc<dyn Fn(RemovedRefs) + Send + Sync>;

/// Cluster time, by which refs expire and pins end; this node's own until it has heard a leader.
#[must_use]
pub fn cluster_now(consensus: &dyn Consensus) -> u64 {
    consensus.now().unwrap_or_else(unix_now)
}
