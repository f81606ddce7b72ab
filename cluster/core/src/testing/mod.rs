//! Test doubles: a disk that can lose power, fail and fill up ([`SimDisk`]), an in-memory store
//! ([`MemoryStore`]), and the test suite that every store must pass ([`conformance`]).

pub mod conformance;
mod disk;
pub mod frames;
pub mod fuzzing;
pub mod manual;
pub mod saved_forms;
mod store;

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::SmallRng};

pub use self::{
    disk::{Keep, SimDisk},
    store::MemoryStore,
};

/// Generates `len` pseudo-random bytes from `seed`.
#[must_use]
pub fn sample(seed: u64, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes.into()
}
