//! Compaction: copies the blobs that survive the eviction of their segments to new segments.
//!
//! Survivors never share a segment with new uploads, most of which will soon be evicted, and
//! retained blobs never share one with other survivors. So a pinned release is copied once. Blobs
//! keep their order, so that an artifact is still read with few requests to the disk.

use std::sync::Arc;

use parking_lot::MutexGuard;
use weir_core::Error;

use super::removal::{EvictIf, Remover};
use crate::{
    index::SmallEntry,
    layout::{Encoding, record::NewRecord},
    lease_state::Renewal,
    new_segment::NewSegment,
    purged,
    segments::Segment,
};

/// A compaction that copies anything also merges in sealed segments of less than 1/`TINY` of the
/// usual size, up to twice that in total. Otherwise each would leave more files behind.
const TINY: u64 = 16;

/// Evicts from a series of segments. Dropping it leaves the survivors where they were.
pub(super) struct Compaction<'a> {
    remover: &'a Remover,
    now: u32,
    retained: Option<NewSegment<'a>>,
    others: Option<NewSegment<'a>>,
    /// The retention marks of the copied blobs, which records do not store.
    marks: Vec<Renewal>,
    /// The segments to delete once the copies are durable.
    emptied: Vec<Arc<Segment>>,
    /// This field is last, so that the temporary files are removed before the lock is released.
    _emptying: MutexGuard<'a, ()>,
}

impl<'a> Compaction<'a> {
    pub(super) fn new(remover: &'a Remover, now: u32) -> Self {
        Self {
            remover,
            now,
            retained: None,
            others: None,
            marks: Vec::new(),
            emptied: Vec::new(),
            _emptying: remover.emptying.lock(),
        }
    }

    /// Evicts the blobs of a sealed segment that match `should_evict`, and copies the others.
    pub(super) fn evict(&mut self, number: u32, should_evict: EvictIf<'_>) -> Result<(), Error> {
        let remover = self.remover;
        let Some(segment) = remover
            .segments
            .get(number)
            .filter(|segment| !self.is_emptied(segment))
        else {
            return Ok(());
        };
        let mut blobs = remover.segments.blobs_in(&remover.index, &segment);
        blobs.retain(|blob| !remover.evict_small(blob, self.now, should_evict));
        if blobs.is_empty() {
            return remover.remove_segment(&segment);
        }
        // The volume has a reserve of one segment for the copies.
        let bytes: u64 = blobs.iter().map(|entry| entry.extent.stored_len()).sum();
        if self.copied_bytes() + bytes > remover.segment_bytes {
            self.install()?;
        }
        blobs
            .iter()
            .try_for_each(|blob| self.copy(&segment, blob))?;
        self.emptied.push(segment);
        Ok(())
    }

    /// Makes the copies durable, and deletes the segments that they came from.
    pub(super) fn finish(mut self) -> Result<(), Error> {
        if self.copied_bytes() > 0 {
            self.merge_tiny_segments()?;
        }
        self.install()
    }

    fn merge_tiny_segments(&mut self) -> Result<(), Error> {
        let Remover {
            segments,
            index,
            segment_bytes,
            ..
        } = self.remover;
        let tiny = segment_bytes / TINY;
        let limit = (self.copied_bytes() + 2 * tiny).min(*segment_bytes);
        for segment in segments.all() {
            // A segment without index entries may have been unreadable, and is left alone.
            if !segment.is_active()
                && segment.end() < tiny.min(limit.saturating_sub(self.copied_bytes()))
                && index.counts().blobs_in(segment.number) > 0
            {
                self.evict(segment.number, &|_, _| false)?;
            }
        }
        Ok(())
    }

    /// Copies a blob in its stored form, unless it is damaged or purged.
    fn copy(&mut self, segment: &Arc<Segment>, blob: &SmallEntry) -> Result<(), Error> {
        let remover = self.remover;
        let digest = blob.digest();
        let from = blob.extent.location;
        let read =
            remover.read_to_move(segment, (&digest, blob.extent), |body| body.is_of(&digest));
        let Some(body) = read? else { return Ok(()) };
        let moment = remover.index.moment(remover.clock.now());
        let lease_state = blob.lease_state.load();
        let mut record = NewRecord::copy(digest, body, moment.now, lease_state);
        if purged::covers(&remover.purged.load(), &record) {
            remover.index.remove_small_if(&digest, from, |_| true);
            return Ok(());
        }
        if blob.extent.encoding() == Encoding::Examined {
            record.set_examined();
        }
        self.marks.extend(record.mark());
        let output = if moment.is_valid_mark(lease_state.pass) {
            &mut self.retained
        } else {
            &mut self.others
        };
        let output = match output {
            Some(output) => output,
            None => output.insert(NewSegment::create(&remover.volume, &remover.names)?),
        };
        output.append(&record, &record.to_vec(), from)
    }

    fn install(&mut self) -> Result<(), Error> {
        let remover = self.remover;
        // A checkpoint that is being written may list a moved blob at neither location.
        remover
            .leases
            .persist_blocking(&std::mem::take(&mut self.marks))?;
        for mut new in [self.retained.take(), self.others.take()]
            .into_iter()
            .flatten()
        {
            remover.statistics.add_compacted(new.len());
            new.seal()?;
            remover.install(new)?;
        }
        self.emptied
            .drain(..)
            .try_for_each(|segment| remover.delete_segment(&segment))
    }

    fn copied_bytes(&self) -> u64 {
        self.retained
            .iter()
            .chain(&self.others)
            .map(NewSegment::len)
            .sum()
    }

    fn is_emptied(&self, segment: &Segment) -> bool {
        self.emptied
            .iter()
            .any(|other| other.number == segment.number)
    }
}
