//! Removal of segments and files.
//!
//! A segment is deleted only after its surviving blobs are durable elsewhere. The condition for
//! removing a blob is checked under the index's lock, so a lease that is granted concurrently is
//! honoured.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use parking_lot::Mutex;
use weir_core::{
    Digest, Error,
    clock::unix_now,
    types::key::{ActionKey, BlobKind},
};
use weir_metadata::action_records::{ResultEvent, ResultEvents};

use super::{candidates::CandidateList, compaction::Compaction};
use crate::{
    clock::Clock,
    files::{self, FileNames},
    headroom::{Headroom, Resource},
    index::{Index, LargeEntry, SmallEntry},
    layout::{
        Body, Extent,
        record::{self},
        segment::header,
    },
    lease_state::AtomicLeaseState,
    leases::Leases,
    maintenance_queue::MaintenanceQueue,
    new_segment::NewSegment,
    purged::Purged,
    quarantine::{Defect, Quarantine},
    segments::{self, Segment, Segments, queue::Queue},
    statistics::Statistics,
    volume::Volume,
};

/// A predicate that decides from a blob's namespace and lease state whether to evict it.
pub(super) type EvictIf<'a> = &'a dyn Fn(u32, &AtomicLeaseState) -> bool;

/// Removes blobs from the index and the disk. All methods block.
pub(crate) struct Remover {
    pub(crate) segment_bytes: u64,
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) statistics: Arc<Statistics>,
    pub(crate) names: Arc<FileNames>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) headroom: Arc<Headroom>,
    pub(crate) purged: Arc<Purged>,
    pub(crate) maintenance: Arc<MaintenanceQueue>,
    pub(crate) candidates: Arc<CandidateList>,
    /// Records which action results were evicted.
    pub(crate) results: ResultEvents,
    /// This lock is held while a segment is emptied and removed, to exclude the compressor, which
    /// does the same, and the start of a checkpoint or an erasure. Its holders wait for the
    /// appender, which never takes it.
    pub(crate) emptying: Mutex<()>,
}

impl Remover {
    /// Wraps `should_evict` for one blob of size `bytes`, so that an eviction is also recorded in
    /// the statistics.
    fn counted<'a>(
        &'a self,
        digest: &Digest,
        bytes: u64,
        now: u32,
        should_evict: EvictIf<'a>,
    ) -> impl FnOnce(&AtomicLeaseState) -> bool + 'a {
        let namespace = digest.space.namespace;
        move |lease_state| {
            let should_evict = should_evict(namespace, lease_state);
            if should_evict {
                let idle = lease_state.load().real_idle_seconds(now);
                self.statistics.evicted(now, bytes, idle);
            }
            should_evict
        }
    }

    /// Evicts the blobs of a segment that match `should_evict`, moves the others to a new segment,
    /// and deletes the old one.
    pub(super) fn evict_segment(
        &self,
        number: u32,
        now: u32,
        should_evict: EvictIf<'_>,
    ) -> Result<(), Error> {
        let mut compaction = Compaction::new(self, now);
        compaction.evict(number, should_evict)?;
        compaction.finish()
    }

    /// Removes a small blob from the index if it matches `should_evict`, and then returns `true`.
    pub(super) fn evict_small(
        &self,
        blob: &SmallEntry,
        now: u32,
        should_evict: EvictIf<'_>,
    ) -> bool {
        let digest = &blob.digest();
        let extent = blob.extent;
        let should_evict = self.counted(digest, extent.stored_len(), now, should_evict);
        let is_removed = self
            .index
            .remove_small_if(digest, extent.location, should_evict);
        if is_removed && digest.space.kind == BlobKind::ActionResult {
            let event = ResultEvent {
                at: unix_now(),
                refused: None,
            };
            self.results.add(ActionKey::of_record(digest), event);
        }
        is_removed
    }

    /// Moves all blobs of a sealed segment to a new one, and deletes the old segment with its dead
    /// records. Purged blobs are omitted.
    pub(crate) fn rewrite_segment(&self, number: u32) -> Result<(), Error> {
        self.volume.check_writable()?;
        self.evict_segment(number, self.clock.now(), &|_, _| false)
    }

    /// Deletes a segment to which no index entry points. Fails if the volume is not writable.
    pub(super) fn remove_segment(&self, segment: &Segment) -> Result<(), Error> {
        self.volume.check_writable()?;
        self.delete_segment(segment)
    }

    /// Deletes a segment without checking that the volume is writable, so that a rewrite can finish
    /// while the store is closing.
    pub(crate) fn delete_segment(&self, segment: &Segment) -> Result<(), Error> {
        let number = segment.number;
        self.volume
            .remove_file(&segments::path(number), "cannot remove a segment")?;
        self.segments.remove(number);
        self.volume.free(segment.end());
        Ok(())
    }

    /// Deletes those of the given segments that no longer contain a blob. Returns the ones that are
    /// still active and must be checked again once they are sealed.
    ///
    /// Pass only segments from which blobs were dropped. Any other segment without index entries
    /// may simply have been unreadable.
    pub(crate) fn remove_emptied(&self, numbers: &BTreeSet<u32>) -> Result<Vec<u32>, Error> {
        let _emptying = self.emptying.lock();
        let mut growing = Vec::new();
        for number in numbers {
            let Some(segment) = self.segments.get(*number) else {
                continue;
            };
            if segment.is_active() {
                growing.push(*number);
            } else if self.index.counts().blobs_in(*number) == 0 {
                self.remove_segment(&segment)?;
            }
        }
        Ok(growing)
    }

    /// Reads a small blob in its stored form and validates it with `check`. If it is damaged,
    /// quarantines it and returns `None`.
    pub(crate) fn read_to_move(
        &self,
        segment: &Arc<Segment>,
        (digest, extent): (&Digest, Extent),
        check: impl FnOnce(&Body) -> bool,
    ) -> Result<Option<Body>, Error> {
        let file = self.segments.file(segment);
        let defect = match file.and_then(|file| record::read(&*file, digest, extent)) {
            Ok(Some(body)) if check(&body) => return Ok(Some(body)),
            Ok(Some(_)) => Defect::HASH,
            Ok(None) => Defect::CHECKSUM,
            Err(error) => Defect::Unread(error),
        };
        match self.quarantine.small(digest, extent.location, &defect) {
            Error::Corrupt(_) => Ok(None),
            fenced => Err(fenced),
        }
    }

    /// Gives a sealed segment its number, makes it durable, and points the index to it. The caller
    /// holds `emptying`.
    pub(crate) fn install(&self, new: NewSegment<'_>) -> Result<(), Error> {
        let NewSegment {
            mut output, moves, ..
        } = new;
        let number = self.queue.take_number()?;
        output.overwrite(&header(number), 0)?;
        output.sync()?;
        output.rename(&segments::path(number))?;
        // Register the file immediately, so that it is counted, purged and evicted like any other.
        let segment = Segment::new(number, output.len(), output.len());
        self.segments.insert(Arc::new(segment), output.file.clone());
        self.volume.add(output.len());
        let outcome = output.sync_rename(Path::new(segments::DIR));
        for (digest, from, mut to) in moves.into_iter().filter(|_| outcome.is_ok()) {
            to.location.segment = number;
            self.index.move_small(&digest, from, to);
        }
        self.candidates.add_segment(number);
        self.maintenance.segment_began();
        if self.index.counts().blobs_in(number) == 0 {
            self.maintenance.dropped(&[number]);
        }
        outcome
    }

    pub(super) fn evict_file(
        &self,
        file: &LargeEntry,
        now: u32,
        should_evict: EvictIf<'_>,
    ) -> Result<bool, Error> {
        let digest = &file.digest;
        let bytes = file.extent.stored_len();
        self.remove_file(digest, self.counted(digest, bytes, now, should_evict))
    }

    /// Removes a large blob if it satisfies `condition`. Returns `true` if it was removed.
    pub(crate) fn remove_file(
        &self,
        digest: &Digest,
        condition: impl FnOnce(&AtomicLeaseState) -> bool,
    ) -> Result<bool, Error> {
        let volume = &self.volume;
        let mut name = self.names.lock(digest);
        volume.check_writable()?;
        let Some(extent) = self.index.remove_large_if(digest, condition) else {
            return Ok(false);
        };
        self.volume
            .remove_file(&files::path(digest), "cannot remove a file")?;
        volume.free(extent.stored_len());
        if self.headroom.is_above_high_water(Resource::Inodes) {
            files::remove_directory(&*volume.disk, digest, &mut name)
                .map_err(|error| volume.failed("cannot remove a directory", &error))?;
        }
        Ok(true)
    }
}
