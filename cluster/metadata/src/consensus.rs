//! The interface between the services and Raft.

use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::watch;
use weir_core::{Error, NodeId, clock::unix_now};

use crate::{
    ClusterState, Command, Ref, RefKey, Response,
    freshness::Freshness,
    records::{Record, RecordKey},
};

/// Agreement between the nodes on cluster state and refs.
///
/// Calls wait up to `settings.ref_patience_ms` for an election to finish, and then fail with
/// [`Error::NoQuorum`].
#[async_trait]
pub trait Consensus: Send + Sync + 'static {
    /// Proposes a change. On success, the change is durable on a majority and applied on this node.
    /// After an error it may still take effect. Internal retries never apply a proposal twice.
    async fn propose(&self, command: Command) -> Result<Response, Error>;

    /// Read barrier: when it returns, everything acknowledged anywhere before the
    /// call is applied on this node.
    async fn barrier(&self) -> Result<(), Error>;

    /// Returns whether this node's state is recent enough to serve clients from.
    fn freshness(&self) -> Freshness {
        Freshness::Current
    }

    /// Makes this node serve clients without a quorum, until it has one again or restarts.
    fn serve_alone(&self) {}

    /// Waits until no member serves clients without the changes that were acknowledged before the
    /// call. With `refs.reads = "available"`, a member that does not respond may serve without them
    /// forever, and is not waited for.
    async fn enforced(&self) -> Result<(), Error> {
        self.barrier().await
    }

    /// Waits some seconds while this node's refs take too much space until their next compaction. Even
    /// a removal takes space at first, so a long series of them could fill the disk otherwise.
    async fn compacted(&self) {}

    /// Returns the size of all refs on this node, as a snapshot stores them.
    fn ref_bytes(&self) -> u64 {
        0
    }

    /// Waits until refs can be read on this node, which takes a while after startup.
    async fn opened(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Reads a ref from this node's applied state, which may be stale.
    fn applied_ref(&self, key: &RefKey) -> Result<Option<Ref>, Error>;

    /// Reads a page of at most `limit` refs from this node's applied state, in key order and
    /// starting after the key `after`. The disk is read on another thread.
    async fn applied_refs(
        &self,
        after: Option<&RefKey>,
        limit: usize,
    ) -> Result<Vec<(RefKey, Ref)>, Error>;

    /// Reads a record from this node's applied state. By default there are no records.
    fn applied_record(&self, _key: &RecordKey) -> Result<Option<Record>, Error> {
        Ok(None)
    }

    /// Reads a page of records, as [`Self::applied_refs`] reads refs. A record can take 100 KiB.
    async fn applied_records(
        &self,
        _after: Option<&RecordKey>,
        _limit: usize,
    ) -> Result<Vec<(RecordKey, Record)>, Error> {
        Ok(Vec::new())
    }

    /// Returns a watch on the agreed state (without the refs) as applied on this node.
    fn state(&self) -> watch::Receiver<Arc<ClusterState>>;

    /// Returns the leader, voters and learners as this node sees them.
    fn roles(&self) -> Roles;

    /// Returns the cluster time in Unix seconds, which a single wrong clock cannot skew. Returns
    /// `None` until this node has received the time from a leader.
    fn now(&self) -> Option<u64> {
        None
    }
}

/// The Raft leader, voters and learners as one node sees them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Roles {
    /// The current leader, or `None` while nothing can be committed through this node: it knows no
    /// leader with a majority, cannot reach that leader, or is lagging behind it.
    pub leader: Option<NodeId>,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    pub term: u64,
    pub last_applied: u64,
}

/// The refs that one command removed, and the reason.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RemovedRefs {
    pub keys: Vec<RefKey>,
    pub why: String,
    /// Log index of the command. The same removal may be reported again after a restart.
    pub index: u64,
}

/// Callback that is notified of ref removals as this node applies them. It must not block.
pub type RemovedRefsSink = Arc<dyn Fn(RemovedRefs) + Send + Sync>;

/// Returns the cluster time, which determines when refs and pins expire. Falls back to this node's
/// clock until it has heard from a leader.
#[must_use]
pub fn cluster_now(consensus: &dyn Consensus) -> u64 {
    consensus.now().unwrap_or_else(unix_now)
}
