//! Tests of Weir with real `weir` processes, real clients and real faults.
//!
//! | module | contents |
//! |---|---|
//! | [`harness`] | runs a test ([`Trial`]) and its cluster ([`Fleet`](harness::fleet::Fleet)) |
//! | [`workloads`] | clients: a seeded load generator, BuildStream, Bazel and other build tools |
//! | [`faults`] | networks, volumes and disks that fail on command, and scripts of faults |
//! | [`checkers`] | checks of client histories and of the state of a cluster |
//! | [`chaos`] | the `chaos` program: scenarios, drills, operator histories and mutation tests |
//!
//! The harness guarantees the following for every test:
//!
//! - every wait has a timeout, and its error names what it waited for;
//! - a trial leaves no process behind, whether it succeeds, fails, panics or times out;
//! - a trial that fails keeps its directory and prints the path.

pub mod chaos;
pub mod checkers;
pub mod faults;
pub mod harness;
pub mod workloads;

pub use self::harness::trial::Trial;
