//! Runs tests and clusters of real processes.
//!
//! ```text
//!  trial ── one test: a watchdog, a directory, progress lines, its process groups
//!    ├── slots ── the limit on concurrent trials
//!    ├── fleet ── a cluster of nodes, on loopback or in a testbed of the fault rig
//!    ├── routes ── a secure fleet behind a DNS name, or behind a sample from deploy/proxy
//!    ├── dev ── the cluster that `weir dev` starts
//!    ├── docker, balancer, oidc_issuer, object_storage, casd ── other servers, one for each test
//!    ├── link ── a network link with a latency and a speed
//!    ├── program, last_release, sources ── builds of `weir`
//!    ├── installed, pypi, conda ── clients from npm, PyPI and conda-forge
//!    ├── tools, skip ── missing programs, and the tests that are skipped without them
//!    ├── support, archives, chaos_program ── helpers that tests of several tiers share
//!    └── process, ports, wait, runtime, random ── utilities
//! ```

pub mod archives;
pub mod balancer;
pub mod casd;
pub mod chaos_program;
pub mod conda;
pub mod dev;
pub mod docker;
pub mod fleet;
pub mod installed;
pub mod last_release;
pub mod link;
pub mod local_proxy;
pub mod object_storage;
pub mod oidc_issuer;
pub mod pebble;
pub mod ports;
pub mod process;
pub mod program;
pub mod pypi;
pub mod random;
pub mod round_robin;
pub mod routes;
pub mod runtime;
pub mod skip;
mod slots;
pub mod sources;
pub mod stepped_time;
pub mod support;
pub mod tools;
pub mod trial;
pub mod wait;
