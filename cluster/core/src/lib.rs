//! Foundations that all of Weir's crates use: [`types`], the interfaces of [`blob`] stores, files
//! ([`disk`]), and the only sources of time, randomness, threads and tasks.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod background;
pub mod blob;
pub mod blocking;
pub mod clock;
mod conversions;
pub mod disk;
pub mod entropy;
pub mod memory;
pub mod progress;
pub mod report;
pub mod shortage;
pub mod sized_lru;
pub mod task;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod text_file;
pub mod throttle;
pub mod types;

pub use types::{
    blob_hash::BlobHash,
    digest::{Digest, DigestFunction},
    error::Error,
    ids::{ClusterId, Epoch, NodeId, Slot},
    key::Keyspace,
    slot_set::SlotSet,
};
