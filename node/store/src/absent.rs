//! Segments and files that a checkpoint lists, but that are missing from the disk.
//!
//! After a [clean stop](crate::clean_stop) they are lost. After a crash, they may have been evicted
//! since the checkpoint was written.

use std::collections::BTreeMap;

use weir_core::Digest;

use crate::{files, segments};

/// What is missing of one checkpoint or increment.
#[derive(Debug, Default)]
pub(crate) struct Absent {
    /// The number of blobs that the checkpoint lists in each missing segment.
    pub(crate) segments: BTreeMap<u32, u64>,
    pub(crate) files: Vec<Digest>,
}

impl Absent {
    /// Completes the counts of an increment, which lists only one blob of each older segment.
    pub(crate) fn with_counts_of(mut self, base: &Self) -> Self {
        for (number, blobs) in &mut self.segments {
            *blobs = base
                .segments
                .get(number)
                .map_or(*blobs, |number| *number.max(blobs));
        }
        self
    }

    /// Returns the number of missing segments and files.
    pub(crate) fn count(&self) -> u64 {
        (self.segments.len() + self.files.len()) as u64
    }

    /// Describes each missing segment and file.
    pub(crate) fn descriptions(&self) -> impl Iterator<Item = String> {
        let segments = self.segments.iter().map(|(number, blobs)| {
            let path = segments::path(*number);
            format!("{} is missing, with {blobs} blobs", path.display())
        });
        let file = |digest| format!("{} is missing", files::path(digest).display());
        segments.chain(self.files.iter().map(file))
    }
}
