//! Report of an offline check.

use std::{collections::BTreeMap, fmt, path::PathBuf};

use serde::Serialize;
use weir_core::Digest;

/// Maximum number of problems that are listed individually. `FsckReport::damaged` counts all of
/// them.
const LISTED_MAX: usize = 1000;

/// The result of an offline check of a store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct FsckReport {
    /// The number of distinct intact blobs in segments.
    pub(crate) small_blobs: u64,
    /// The number of intact blobs in their own files.
    pub(crate) large_blobs: u64,
    /// The total size of the intact blobs in bytes.
    pub bytes: u64,
    /// The number of damaged records, damaged or missing files and segments, and checkpoint entries
    /// that point to no intact record.
    pub damaged: u64,
    /// One-line descriptions of the first problems found.
    pub damages: Vec<String>,
    /// `true` if the store has a readable checkpoint.
    pub checkpoint: bool,
    /// The number of segments and files in the checkpoint that are missing from a store that was
    /// not stopped cleanly. They do not count as damage, because they may have been evicted.
    pub(crate) evicted_or_missing: u64,
}

/// The location of an intact replica on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    Record { segment: u32, offset: u64 },
    File(PathBuf),
}

/// The blobs that the store would serve if it were opened now. A small replica that was dropped is
/// not included, although its record stays on disk until its segment is evicted.
pub type Holdings = BTreeMap<Digest, Place>;

impl FsckReport {
    /// Returns `true` if nothing is damaged.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.damaged == 0
    }

    /// Adds a problem at the top of the list, so that it is shown however many others there are.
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
                "{} segments or files were evicted since the checkpoint or are missing; the two \
                 cases can be distinguished only after a clean stop",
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
