//! Segments and files that the checkpoint lists but that are missing from the disk.

use std::collections::BTreeMap;

use weir_core::Digest;

use super::FsckReport;
use crate::{files, segments};

/// The segments and files that the checkpoint lists but that are missing from the disk.
#[derive(Default)]
pub(super) struct Absent {
    /// The number of blobs that the checkpoint lists in each missing segment.
    pub(super) segments: BTreeMap<u32, u64>,
    pub(super) files: Vec<Digest>,
}

impl Absent {
    /// Completes the counts of an increment, which lists only one blob of each older segment.
    pub(super) fn with_counts_of(mut self, base: &Self) -> Self {
        for (number, blobs) in &mut self.segments {
            *blobs = base
                .segments
                .get(number)
                .map_or(*blobs, |it| *it.max(blobs));
        }
        self
    }

    /// Adds the missing segments and files to the report. They count as damage only after a clean
    /// stop. After a crash, they may have been evicted since the checkpoint was written.
    pub(super) fn report(self, stopped_cleanly: bool, report: &mut FsckReport) {
        if !stopped_cleanly {
            report.evicted_or_missing = (self.segments.len() + self.files.len()) as u64;
            return;
        }
        for (number, blobs) in self.segments {
            let path = segments::path(number);
            report.damage(format!("{} is missing, with {blobs} blobs", path.display()));
        }
        for digest in self.files {
            report.damage(format!("{} is missing", files::path(&digest).display()));
        }
    }
}
