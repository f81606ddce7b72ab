//! Test doubles: a disk that loses power, fails and runs full ([`SimDisk`]), a store in memory
//! ([`MemoryStore`]), and the rules that every store must pass ([`conformance`]).

pub mod conformance;
mod disk;
pub mod frames;
pub mod fuzzing;
mod store;

use bytes::Bytes;
use rand::{RngCore, SeedableRng, rngs::SmallRng};

pub use self::{
    disk::{Keep, SimDisk},
    store::MemoryStore,
};

/// Random bytes, the same for the same seed.
#[must_use]
pub fn sample(seed: u64, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes.into()
}
