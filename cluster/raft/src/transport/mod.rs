//! Raft over gRPC: [`Network`] sends messages, and [`Service`] handles them.

mod admission;
mod deferred_service;
mod locate;
pub(crate) mod messages;
mod network;
mod pacing;
mod peer;
mod pipeline;
pub(crate) mod progress;
mod send_snapshot;
mod server;

pub(crate) use deferred_service::DeferredService;
pub(crate) use locate::{LocateRequest, LocateResponse, call_locate};
pub use locate::{Located, Reply, locate};
pub(crate) use network::{Network, NetworkParts};
pub(crate) use pacing::Pacing;
pub(crate) use server::Service;
pub(crate) use server::into_server;

/// Maximum size of a Raft message. The largest is a batch of entries of up to a few hundred KiB
/// each.
pub(crate) const MESSAGE_LIMIT_BYTES: usize = 64 << 20;

/// Metadata key on the `AppendEntries` requests that [`Network`] sends. The value is the number of
/// milliseconds since a majority acknowledged the leader, or [`u64::MAX`] if none ever has.
pub(crate) const QUORUM_KEY: &str = "weir-quorum-ms";

/// Metadata key on heartbeats. The value is the leader's peer address.
const ADDRESS_KEY: &str = "weir-address";

/// Metadata key on all responses. The value is the responder's wall clock, in Unix seconds.
const CLOCK_KEY: &str = "weir-clock";

/// Metadata key that a follower sets on `AppendEntries` responses if it cannot call the leader.
const CANNOT_CALL_KEY: &str = "weir-cannot-call";

/// Metadata key on the `ReadIndex` requests of a node that may vote. The value is its term.
const TERM_KEY: &str = "weir-term";
