//! Test doubles: consensus without a log ([`MemoryConsensus`]), and ready-made states.

mod archive;
pub mod commands;
mod consensus;
pub mod states;

pub use archive::{archive_config, set_archive};
pub use consensus::{MemoryConsensus, init_cluster, member};
