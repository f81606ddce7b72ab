//! One run of a scenario, from starting the cluster to the verdict.
//!
//! ```text
//!  cluster ──► work begins ──► faults, healed ──► settled ──► read-back ──► verdict ──► copies counted
//!  on_fleet,   workloads       scenario::Plan,    invariants  read_back     judge,      stopped_volumes
//!  target                      fault_visibility                             record
//! ```
//!
//! - `ClusterUnderTest` is either a fleet that the run
//!   starts, or an existing cluster whose faults are shell commands: see [`target`].
//! - Histories are saved before they are checked, with everything needed to check them again: see
//!   [`replay`].
//! - All checkers run, even after one has found a violation. A failed call may or may not have
//!   taken effect, and is never treated as a miss.
//! - A failed run keeps its directory, with the histories, the logs, the fault script and the event
//!   log.
//!
//! `Summary` has the totals of several runs.

pub(crate) mod cluster_under_test;
pub(crate) mod contention;
mod execute;
mod fault_visibility;
pub mod judge;
mod on_fleet;
mod read_back;
pub mod record;
pub mod report;
pub mod step_checks;
pub mod stopped_volumes;
mod summary;
pub mod target;
mod timeline;
pub mod workloads;

pub use self::{
    contention::busy,
    on_fleet::{RunOptions, run},
    record::replay,
    report::{Report, Verdict},
    target::{Target, TargetOptions},
};
pub(crate) use self::{report::COURSE, summary::Summary};
