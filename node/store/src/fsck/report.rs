//! Report of an offline check.

use std::{collections::BTreeMap, fmt, path::PathBuf};

use serde::Serialize;
use weir_core::Digest;

/// Most damages that are listed one by one; the count has all.
const LISTED_MAX: usize = 1000;

/// Result of a check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct FsckReport {
    /// Intact blobs in segments, each counted once.
    pub small_blobs: u64,
    /// Intact blobs in files.
    pub large_blobs: u64,
    /// Bytes of the intact blobs.
    pub bytes: u64,
    /// Damaged records, damaged or missing files and segments, and entries of the checkpoint
    /// that lead to no intact record.
    pub damaged: u64,
    /// The first of the damages, a line each.
    pub damages: Vec<String>,
    /// `true` if there is a checkpoint that can be read.
    pub checkpoint: bool,
    /// Segments and files of the checkpoint that are absent from a store that was not stopped
    /// cleanly. They are no damage: they may have been evicted.
    pub evicted_or_missing: u64,
}

/// Place of an intact replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    Record { segment: u32, offset: u64 },
    File(PathBuf),
}

/// Blobs that the store would serve if it were opened now. A small replica that was
/// dropped is not among them, though its record stays until its segment is evicted.
pub type Holdings = BTreeMap<Digest, Place>;

impl FsckReport {
    /// `true` if nothing is damaged.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.damaged == 0
    }

    /// Adds a damage that is listed however many others there are.
    pub fn damage_first(&mut self, what: String) {
        self.damaged += 1;
        self.damages.insert(0, what);
    }

    pub(super) fn damage(&mut self, what: String) {
        self.damaged += 1;
        if self.damages.len() < LISTED_MAX {
            self.damages.push(what);
        }
    }
}

impl fmt::Display for FsckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} small and {} large blobs, {} bytes, {} damaged; checkpoint {}",
            self.small_blobs,
            self.large_blobs,
            self.bytes,
            self.damaged,
            if self.checkpoint {
                "read"
            } else {
                "absent or unreadable"
            },
        )?;
        if self.evicted_or_missing > 0 {
            writeln!(
                f,
                "{} segments or files were evicted since the checkpoint or are missing; only after \
                 a clean stop can that be told apart",
                self.evicted_or_missing
            )?;
        }
        for damage in &self.damages {
            writeln!(f, "damaged: {damage}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Record { segment, offset } => write!(f, "segment {segment} offset {offset}"),
            Place::File(path) => write!(f, "{}", path.display()),
        }
    }
}
