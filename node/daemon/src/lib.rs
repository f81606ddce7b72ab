//! A running node: its configuration, its data directory, and the wiring of its components.
//!
//! Start reading at [`assemble`], which creates and connects all components.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod allocator;
pub mod assemble;
mod background;
pub mod config;
pub mod data_dir;
mod listeners;
mod migration;
pub mod panics;
pub mod serve;
pub mod telemetry;
