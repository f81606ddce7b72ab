//! The interface to the cluster of a run, which is either a test fleet or an existing cluster.

use anyhow::Result;
use serde_json::Value;

use crate::{
    checkers::{history::Clock, invariants::levels::Usage, oracle::unreliable::Cut},
    faults::rig::namespace::NetworkGuard,
    workloads::load::Nodes,
};

/// A cluster that a run sends requests to and injects faults into.
pub(crate) trait ClusterUnderTest {
    /// Returns the nodes that clients call. The returned list tracks changes of the cluster.
    fn clients(&self) -> Nodes;

    /// Returns the client URLs of the current members.
    fn urls(&self) -> Vec<String>;

    /// Returns the URLs of the members' admin ports, or an empty list if they are unknown.
    fn admins(&self) -> Vec<String>;

    /// Moves the calling thread into the network of the clients, until the guard is
    /// dropped.
    fn enter(&self) -> Result<Option<NetworkGuard>>;

    /// Returns `true` if a fault has corrupted stored bytes, which may not have been read yet.
    fn is_rotten(&self) -> bool {
        false
    }

    /// Returns the current resource usage of the nodes, if it is known.
    fn usage(&self) -> Option<Usage> {
        None
    }

    /// Returns the power cuts so far, timed by the run's clock.
    fn cuts(&self, clock: Clock) -> Vec<Cut>;

    /// Logs an event of the run.
    fn note(&self, what: &str, detail: Value);

    /// Injects and heals all faults. Fails if a check finds a violation in the meantime, or if the
    /// cluster does not recover.
    fn inject_faults(&mut self) -> Result<()>;
}
