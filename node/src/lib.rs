//! The commands of the `weir` program. `weir-daemon` has the node that `weir serve` runs.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod cli;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
