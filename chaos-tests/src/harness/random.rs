//! Seeded random contents, so that a failed run can be repeated.
//!
//! This crate uses `SmallRng` throughout, because `StdRng` is too slow for megabytes of test data
//! without optimisation. Its sequences may change with the version of `rand`, so no stored file may
//! depend on them.

use std::env;

use rand::{Rng, SeedableRng, rngs::SmallRng};

use crate::Trial;

/// Returns the seed in `WEIR_SEED`, or else a new one that is short enough to type, and prints it.
pub fn seed(trial: &Trial) -> u64 {
    let given = env::var("WEIR_SEED").ok().and_then(|var| var.parse().ok());
    let seed = given.unwrap_or_else(|| rand::random::<u32>().into());
    trial.step(format!("WEIR_SEED={seed}"));
    seed
}

/// Returns incompressible bytes that depend only on the seed.
pub fn bytes(seed: u64, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// Returns bytes that depend only on the seed, and compress to a little more than half their size.
pub fn compressible(seed: u64, count: usize) -> Vec<u8> {
    const RUN: usize = 256;
    let mut doubled = Vec::with_capacity(count + 1);
    for run in bytes(seed, count.div_ceil(2)).chunks(RUN) {
        doubled.extend_from_slice(run);
        doubled.extend_from_slice(run);
    }
    doubled.truncate(count);
    doubled
}
