//! Consensus: the seam between the services and Raft, and behind it the one
//! place where openraft is named.
//!
//! ```text
//!   consensus        Consensus over Raft: proposals, read barriers, state
//!   startup          starts Raft, and a cluster on its first node
//!   deferred         Consensus of a process whose Raft is still starting
//!   proposals/       ways of a proposal and of a read barrier to the leader
//!   membership/      who takes part and where: check-in, addresses, comparison with the leader, voters, leadership
//!   clock            cluster time, from the voters' clocks
//!   log/             log and vote on disk; log compaction
//!   state_machine/   applies committed entries
//!   rows/            the applied state in a database
//!   snapshot/        the applied state as a file: built, received, repaired
//!   recovery/        the state of a stopped node, and a new cluster that begins with it
//!   transport/       Raft's messages over gRPC
//!   import           writes a log and a snapshot that were stored in another format
//!   codec/           values of Raft as bytes, on disk and between nodes
//! ```

mod check;
mod clock;
mod codec;
mod config;
mod consensus;
mod deferred;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzzing;
pub mod import;
mod log;
mod membership;
mod proposals;
pub mod recovery;
mod ref_store;
#[cfg(test)]
mod seeded_runtime;
mod snapshot;
mod startup;
mod state_machine;
mod transport;
mod types;

use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::watch;

pub use check::check_files;
pub use clock::WallClock;
pub use config::RaftConfig;
pub use consensus::RaftConsensus;
pub use deferred::DeferredConsensus;
pub use log::{LogConfig, LogStore};
pub use membership::{
    addresses::Location,
    check_in::{Barred, Divergence},
    gate::CatchUp,
};
#[cfg(all(test, tokio_unstable))]
pub(crate) use ref_store::memory::{Applied, MemoryRefStore};
pub use startup::{Setup, Standing, StartError};
pub use state_machine::{RemovedRefs, RemovedRefsSink, StateCache};
pub use transport::{Located, Reply, locate};

use crate::{
    Error,
    state::{ClusterState, Command, Ref, RefKey, Response},
};

/// openraft with Weir's types and state machine.
type Raft = openraft::Raft<types::TypeConfig, state_machine::StateMachine>;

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
    pub leader: Option<crate::NodeId>,
    pub voters: Vec<crate::NodeId>,
    pub learners: Vec<crate::NodeId>,
    pub term: u64,
    pub last_applied: u64,
}
