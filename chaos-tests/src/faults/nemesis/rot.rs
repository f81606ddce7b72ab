//! Fault `rot`: flipped bits in stored blobs.

use std::path::Path;

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{Fault, Target};
use crate::harness::fleet::Fleet;

/// Directories of blobs in a volume.
pub(super) const BLOBS: [&str; 2] = ["data/blobs/segments", "data/blobs/files"];

/// Number of ranges that are corrupted in one step, and the maximum length of each.
const RANGES: usize = 4;
const MAX_BYTES: usize = 64;

/// Inverts bytes of stored blobs while the node runs. There is nothing to heal: a read or a scrub
/// detects the corruption, and repair replaces the replicas.
pub(super) struct Rot {
    rng: SmallRng,
}

impl Rot {
    pub(super) fn new(seed: u64) -> Rot {
        Rot {
            rng: SmallRng::seed_from_u64(seed),
        }
    }
}

impl Fault for Rot {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = Target::Any.pick_one(fleet, &mut self.rng)?;
        let volume = fleet.node(victim).volume()?;
        let mut files = Vec::new();
        for dir in BLOBS {
            files.extend(volume.files(Path::new(dir))?);
        }
        files.retain(|(_, length)| *length > 0);
        for _ in 0..RANGES {
            let Some((path, length)) = files.get(self.rng.random_range(0..files.len().max(1)))
            else {
                break;
            };
            let offset = self.rng.random_range(0..*length as usize);
            let count = self
                .rng
                .random_range(1..=MAX_BYTES)
                .min(*length as usize - offset);
            let flipped = fleet.rot(victim, path, offset as u64, count);
            if !fleet.node(victim).volume()?.has_shrunk(path, *length) {
                flipped?;
            }
        }
        Ok(())
    }

    fn heal(&mut self, _fleet: &mut Fleet) -> Result<()> {
        Ok(())
    }
}
