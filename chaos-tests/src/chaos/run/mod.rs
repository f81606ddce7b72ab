//! One run of a scenario, from an empty machine to a verdict.
//!
//! ```text
//!  cluster ──► work begins ──► faults, healed ──► settled ──► read-back ──► verdict ──► copies counted
//!  on_fleet,   workloads       scenario::Plan,    invariants  read_back     judge,      stopped_volumes
//!  target                      fault_visibility                             record
//! ```
//!
//! - [`ClusterUnderTest`](cluster_under_test::ClusterUnderTest) is either a fleet of the
//!   run's own, or an existing cluster, whose faults are shell commands: see [`target`].
//! - Histories are written to files before they are judged, with everything that is
//!   needed to judge them again: see [`replay`].
//! - All judges are asked, also when the first has found something. A call
//!   that failed may have happened or not; it is never taken for absent.
//! - A run that found something keeps its folder: histories, logs, the script
//!   of its faults, the event log.
//!
//! [`Summary`] has the totals of several runs.

pub mod cluster_under_test;
pub mod contention;
mod execute;
mod fault_visibility;
mod judge;
mod on_fleet;
mod read_back;
mod record;
mod report;
mod step_checks;
mod stopped_volumes;
mod summary;
pub mod target;
mod timeline;
mod workloads;

pub use self::{
    contention::busy,
    on_fleet::{RunOptions, run},
    record::replay,
    report::{COURSE, Report, Verdict},
    summary::Summary,
    target::{Target, TargetOptions},
};
