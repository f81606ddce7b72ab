//! The cluster of a run, its own or somebody else's.

use anyhow::Result;
use serde_json::Value;

use crate::{
    checkers::{history::Clock, invariants::levels::Usage, oracle::doubt::Cut},
    faults::rig::namespace::NetworkGuard,
    workloads::load::Nodes,
};

/// The cluster that a run works on, and its faults.
pub trait ClusterUnderTest {
    /// The nodes that clients ask; follows what becomes of the cluster.
    fn clients(&self) -> Nodes;

    /// URLs at which the members serve clients now.
    fn urls(&self) -> Vec<String>;

    /// URLs of the members' admin ports; none where they are not known.
    fn admins(&self) -> Vec<String>;

    /// Moves the calling thread into the network of the clients, until the guard is
    /// dropped.
    fn enter(&self) -> Result<Option<NetworkGuard>>;

    /// `true` if stored bytes were changed on purpose: some may have been read by
    /// nobody yet.
    fn is_rotten(&self) -> bool {
        false
    }

    /// Resource usage of the nodes now, where it is known.
    fn usage(&self) -> Option<Usage> {
        None
    }

    /// Power cuts so far, by the clock of the run.
    fn cuts(&self, clock: Clock) -> Vec<Cut>;

    /// Logs an event of the run.
    fn note(&self, what: &str, detail: Value);

    /// Injects and heals all faults. Fails if a check meanwhile finds a violation, or
    /// the cluster does not come back.
    fn inject_faults(&mut self) -> Result<()>;
}
