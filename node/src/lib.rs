//! The `weir` program: its commands, its configuration, and the wiring of a node.
//!
//! Start reading at [`assemble`], which creates and connects all components.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod allocator;
pub mod assemble;
mod background;
pub mod cli;
pub mod config;
pub mod data_dir;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod listeners;
mod migration;
mod panics;
pub mod serve;
pub mod telemetry;

pub use allocator::HEAP_COUNTER;
