//! Checks of what a cluster did.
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
