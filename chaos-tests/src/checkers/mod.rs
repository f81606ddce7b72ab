//! Checkers that verify the behaviour of a cluster.
//!
//! ```text
//!  history ── the operations of clients and their responses
//!  oracle ── pure functions that check a history, e.g. for linearizability
//!  invariants ── checks of a running cluster: durability, convergence, resource limits
//!  tree ── comparison of two directory trees
//! ```

pub mod history;
pub mod invariants;
pub mod oracle;
pub mod tree;
