//! Erasure of small blobs: finds the segments that may contain one, and has them rewritten.
//!
//! The index cannot tell which these are: records that were dropped, quarantined or written twice
//! stay in their segments. So the table of contents of each segment is searched. Any doubt, such as
//! a missing table or an unreadable record, costs a rewrite.
//!
//! Overwriting the record in place would be cheaper, but a power cut could then leave a torn record
//! that looks like damage, or tear the neighbour that shares its block.

use std::{collections::HashSet, io, path::Path, sync::Arc};

use weir_cluster::{
    Error,
    journal::disk::{DiskFile, is_process_limit},
    results::stored_inlines_purged,
    words::key::BlobKind,
};

use super::{PurgedHashes, sync_removals};
use crate::store::{
    core::Core,
    index::{Prefix, prefix_of},
    segments::{
        DIR, Segment,
        contents::{self, ContentsEntry},
        read::read_record,
        record::{ALIGN, HEADER_MAX, Header},
    },
};

/// Erases purged records from the segments with a number below `first_clean`, which are sealed.
pub(super) fn erase(core: &Core, purges: &PurgedHashes, first_clean: u32) -> Result<(), Error> {
    let search = Search {
        core,
        purges,
        prefixes: purges.iter().map(prefix_of).collect(),
    };
    let mut number = 0;
    while let Some(segment) = core.segments.after(number)
        && segment.number < first_clean
    {
        number = segment.number;
        core.volume.check_writable()?;
        match search.is_clean(&segment) {
            Ok(true) => {}
            Err(error) if is_process_limit(&error) => {
                return Err(Error::io("cannot search a segment", error));
            }
            Ok(false) | Err(_) => core.maintenance.rewrite_segment(number)?,
        }
    }
    sync_removals(core, Path::new(DIR))
}

struct Search<'a> {
    core: &'a Core,
    purges: &'a PurgedHashes,
    prefixes: HashSet<Prefix>,
}

impl Search<'_> {
    /// `true` if a segment certainly contains nothing that is purged.
    fn is_clean(&self, segment: &Arc<Segment>) -> io::Result<bool> {
        let file = self.core.segments.file(&*self.core.volume.disk, segment)?;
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
        let digest = match self.core.index.small_at(segment, entry) {
            Some(live) => live.digest(),
            None => {
                let mut header = [0; HEADER_MAX];
                let len = file.read_at(&mut header, u64::from(entry.offset) * ALIGN)?;
                match Header::parse(&header[..len])? {
                    Some(header) => header.digest,
                    None => return Ok(false),
                }
            }
        };
        if digest.space.kind == BlobKind::Cas {
            return Ok(true);
        }
        let body = read_record(file, &digest, entry.offset)?;
        Ok(body
            .is_some_and(|body| !stored_inlines_purged(&body, |hash| self.purges.contains(hash))))
    }
}
