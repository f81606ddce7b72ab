//! Implementation of [`Consensus`](weir_metadata::consensus::Consensus) with openraft. No other crate
//! uses that one.
//!
//! ```text
//!   consensus        Consensus over Raft: proposals, read barriers, state
//!   startup          starts Raft, and a cluster on its first node
//!   deferred         Consensus of a process whose Raft is still starting
//!   proposals/       sends proposals and read barriers to the leader
//!   membership/      check-in, addresses, comparison with the leader, voters, leadership
//!   confirmation     how long a node serves without a quorum, and the wait for all nodes
//!   clock            cluster time, from the voters' clocks
//!   log/             log and vote on disk; log compaction
//!   state_machine/   applies committed entries
//!   ref_store/       the applied state in a database
//!   state_changes    changes of the cluster state, for files that are appended to
//!   snapshot/        the applied state as a file: built, received, repaired
//!   recovery/        the state of a stopped node, and a new cluster that starts from it
//!   transport/       Raft's messages over gRPC
//!   import           writes a log and a snapshot that were stored in another format
//!   codec/           encoding of Raft's values, on disk and between nodes
//!   simulation/      tests of whole clusters in one process
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod check;
mod clock;
mod codec;
mod config;
mod confirmation;
mod consensus;
mod deferred;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod import;
mod log;
mod membership;
mod proposals;
pub mod recovery;
mod ref_store;
#[cfg(test)]
mod seeded_runtime;
#[cfg(all(test, tokio_unstable))]
mod simulation;
mod snapshot;
mod startup;
mod state_changes;
mod state_machine;
mod transport;
mod types;

pub use check::{check_applied_state, check_files};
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
pub use state_machine::StateCache;
pub use transport::{Located, Reply, locate};

/// An openraft instance with Weir's types and state machine.
type Raft = openraft::Raft<types::TypeConfig, state_machine::StateMachine>;

/// Shows in the output of `cargo test` that the simulation was not compiled.
#[cfg(all(test, not(tokio_unstable)))]
#[test]
#[ignore = "the simulation needs `--cfg tokio_unstable`: add it to RUSTFLAGS"]
fn the_simulation_is_compiled_out() {}

/// Allocator of tests, the same as in nodes: the simulation allocates all the time.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
