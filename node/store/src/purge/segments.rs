//! Erasure of small blobs: finds the segments that may contain a purged blob, and rewrites them.
//!
//! The index cannot identify these segments, because records that were dropped, quarantined or
//! written twice stay on disk. So the table of contents of each segment is searched. In case of
//! doubt, such as a missing table or an unreadable record, the segment is rewritten.
//!
//! Overwriting the record in place would be cheaper, but a power cut could then leave a torn record
//! that looks like damage, or tear the neighbour that shares its block.

use std::{collections::HashSet, io, path::Path, sync::Arc};

use weir_core::{
    Error,
    disk::{DiskFile, is_process_limit},
    types::key::BlobKind,
};
use weir_metadata::action_records::stored_inlines_purged;

use super::Eraser;
use crate::{
    index::Index,
    layout::{
        Body, Location, Prefix,
        contents::{self, ContentsEntry},
        prefix_of, record,
    },
    purged::PurgedHashes,
    segments::{DIR, Segment, Segments},
};

impl Eraser {
    /// Erases purged records from the segments with a number below `first_clean`, which are sealed.
    pub(super) fn erase_segments(
        &self,
        purges: &PurgedHashes,
        first_clean: u32,
    ) -> Result<(), Error> {
        let search = Search {
            index: &self.index,
            segments: &self.segments,
            purges,
            prefixes: purges.iter().map(prefix_of).collect(),
        };
        let mut number = 0;
        while let Some(segment) = self.segments.after(number)
            && segment.number < first_clean
        {
            number = segment.number;
            self.volume.check_writable()?;
            match search.is_clean(&segment) {
                Ok(true) => {}
                Err(error) if is_process_limit(&error) => {
                    return Err(Error::io("cannot search a segment", error));
                }
                Ok(false) | Err(_) => self.maintenance.rewrite_segment(number)?,
            }
        }
        self.sync_removals(Path::new(DIR))
    }
}

struct Search<'a> {
    index: &'a Index,
    segments: &'a Segments,
    purges: &'a PurgedHashes,
    prefixes: HashSet<Prefix>,
}

impl Search<'_> {
    /// Returns `true` if the segment certainly contains no purged blob.
    fn is_clean(&self, segment: &Arc<Segment>) -> io::Result<bool> {
        let file = self.segments.file(segment)?;
        let Some(table) = contents::read(&*file, segment.end())? else {
            return Ok(false);
        };
        for entry in &table.entries {
            if !self.is_record_clean(&*file, segment.number, entry)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn is_record_clean(
        &self,
        file: &dyn DiskFile,
        segment: u32,
        entry: &ContentsEntry,
    ) -> io::Result<bool> {
        if self.prefixes.contains(&entry.prefix) {
            return Ok(false);
        }
        // The table does not say which records are action results.
        let offset = entry.offset;
        let identified = match self.index.small_at(segment, entry) {
            Some(live) => Some((live.digest(), live.extent)),
            None => record::identify(file, Location { segment, offset })?,
        };
        let Some((digest, extent)) = identified else {
            return Ok(false);
        };
        if digest.space.kind != BlobKind::ActionResult {
            return Ok(true);
        }
        let body = record::read(file, &digest, extent)?.and_then(Body::into_bytes);
        Ok(body
            .is_some_and(|body| !stored_inlines_purged(&body, |hash| self.purges.contains(hash))))
    }
}
