//! Clusters of real `weir` processes on this machine, under real clients and real faults.
//!
//! ```text
//!  Trial ── one test: watchdog, progress lines, a directory, the process groups
//!    ├── fleet ── nodes on loopback, or in a testbed with networks and volumes
//!    ├── load ── clients; history ── the answers that they got
//!    ├── buildstream, builds ── real BuildStream clients; Gate keeps them off nodes
//!    ├── scene ── a fleet under builds and a load, whose nodes a test changes
//!    ├── dev ── the cluster that `weir dev` starts
//!    ├── docker ── an engine for containers of the image
//!    ├── next_version ── `weir` as it may be tomorrow, with a new format
//!    ├── installed, pypi, conda, bazel ── clients from npm, PyPI and conda-forge
//!    ├── printed_config ── those clients with the output of `weir client-config`
//!    ├── action ── a runner of commands with an action cache, as recc is one
//!    └── tools, skip ── what the machine lacks, and the tests that are skipped for it
//!
//!  chaos (the program) ── cli ── run ── scenario
//!    ├── rig ── a testbed: network namespaces behind a switch, volumes that lose power
//!    ├── drill ── one partial failure under real builds, and what it costs
//!    ├── mutants ── known bugs, each of which has to be caught
//!    ├── nemesis ── fault injection, by scripts that follow from a seed
//!    └── oracle, invariants ── judges of the answers, and of the cluster afterwards
//! ```
//!
//! Promises of this crate, whatever happens to a test:
//!
//! - nothing waits without a bound, and a wait that ran out says what it
//!   waited for;
//! - a trial that ends, by success, error, panic or the watchdog, leaves no
//!   process behind that it started;
//! - a trial that fails keeps its directory and says where it is.
//!
//! Not promised: timing. No test here asserts how long anything took.

pub mod action;
pub mod balancer;
pub mod bazel;
pub mod builds;
pub mod buildstream;
pub mod cli;
pub mod client;
pub mod conda;
pub mod dev;
pub mod docker;
pub mod drill;
pub mod fleet;
pub mod gate;
pub mod history;
pub mod installed;
pub mod invariants;
pub mod last_release;
pub mod load;
pub mod mutants;
pub mod nemesis;
pub mod next_version;
pub mod oracle;
pub mod ports;
pub mod printed_config;
pub mod process;
pub mod program;
pub mod pypi;
pub mod rig;
pub mod rng;
pub mod run;
pub mod runtime;
pub mod scenario;
pub mod scene;
pub mod skip;
pub mod sources;
pub mod tools;
pub mod tree;
pub mod trial;
pub mod wait;

pub use trial::Trial;
