//! Drills, which inject one partial failure into a new cluster and check what users and operators
//! observe.
//!
//! ```text
//!  cluster ─► fault ─► real builds ─► service ─► stop what is ─► heal ─► equal state,
//!  setup               builds         service    "safe to stop"          nothing lost
//!                                                safe_to_stop            invariants::agreement
//! ```
//!
//! A [scenario](crate::chaos::scenario) checks the history of a workload. A drill checks the three
//! invariants of a degraded cluster: no build fails, nodes agree, and the status is accurate. All
//! checks run, even after one has failed.
//!
//! The drills of [`routes`] measure how builds fail over from one node to another.

mod builds;
mod cases;
mod execute;
mod outcome;
pub mod routes;
mod safe_to_stop;
pub mod service;
mod setup;

pub(crate) use self::cases::SIZES;
pub use self::{
    cases::{Case, DRILLS, Drill, Volumes},
    execute::run,
    outcome::{Check, Outcome, Table},
};
