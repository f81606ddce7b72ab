//! Segments and files that the checkpoint lists and the disk does not have.

use std::collections::BTreeMap;

use weir_core::Digest;

use super::FsckReport;
use crate::{files, segments};

/// See the [module](self).
#[derive(Default)]
pub(super) struct Absent {
    /// The number of blobs in each segment.
    pub(super) segments: BTreeMap<u32, u64>,
    pub(super) files: Vec<Digest>,
}

impl Absent {
    /// They are damage after a clean stop. After a crash they may have been evicted since the
    /// checkpoint was written.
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
