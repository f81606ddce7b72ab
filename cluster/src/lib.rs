//! Consensus for a Weir cluster ([`raft`]), and the simulation that tests whole clusters.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod raft;
#[cfg(all(test, tokio_unstable))]
mod simulation;

/// Shows in the output of `cargo test` that the simulation was not compiled.
#[cfg(all(test, not(tokio_unstable)))]
#[test]
#[ignore = "the simulation needs `--cfg tokio_unstable`: add it to RUSTFLAGS"]
fn the_simulation_is_compiled_out() {}

/// Allocator of tests, the same as in nodes: the simulation allocates all the time.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
