//! The workload of a team that builds an operating system with BuildStream, on two nights.
//!
//! ```text
//!  system ── the project: an element for each package, stacks, compositions and an image
//!  generated ── a small set of packages for tests; the benchmark takes Debian's
//!  client_config ── the configuration that `weir client-config` prints, for any server
//!  phases ── what CI and developers run against a cache
//!  commands ── what an operator does with the release
//!  cost ── the time, CPU time, bytes and calls of one phase or command
//! ```
//!
//! The benchmark `cluster` measures this workload, and CI checks its counts at a small size.

mod client_config;
mod commands;
mod cost;
mod generated;
mod phases;
mod system;

pub use client_config::{ClientConfig, Servers};
pub use commands::Operator;
pub use cost::{Cost, Meter};
pub use generated::generate;
pub use phases::{Clients, PHASES, Phase};
pub use system::{Package, Recipe, System};
