//! Generated artifacts with the file sizes of a Linux system.

use std::{fs, ops::Range};

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use weir_chaos_tests::{Trial, harness::random};

use crate::common::imported_tree::ImportedTree;

/// Sizes of files, and their percentage of all bytes. Most files are small, and most bytes are in a
/// few files that nodes store as chunks.
const CLASSES: [(Range<usize>, usize); 4] = [
    (100..40 << 10, 8),
    (64 << 10..400 << 10, 16),
    (1 << 20..8 << 20, 16),
    (20 << 20..64 << 20, 60),
];

const FILES_PER_DIRECTORY: usize = 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contents {
    /// Four files in five compress to about half.
    Mixed,
    Random,
}

pub(super) fn generate(trial: &Trial, contents: Contents, mib: usize) -> Result<ImportedTree> {
    let tree = tempfile::tempdir_in(trial.dir())?;
    let mut rng = SmallRng::seed_from_u64(contents as u64);
    let mut number = 0;
    for (sizes, percent) in CLASSES {
        let mut remaining = (mib << 20) * percent / 100;
        while remaining > 0 {
            let size = rng.random_range(sizes.clone()).min(remaining);
            let data = if contents == Contents::Mixed && number % 5 != 0 {
                random::compressible(rng.random(), size)
            } else {
                random::bytes(rng.random(), size)
            };
            let directory = tree.path().join((number / FILES_PER_DIRECTORY).to_string());
            fs::create_dir_all(&directory)?;
            fs::write(directory.join(number.to_string()), data)?;
            remaining -= size;
            number += 1;
        }
    }
    let project = match contents {
        Contents::Mixed => "mixed",
        Contents::Random => "random",
    };
    ImportedTree::new(trial, project, tree.path())
}
