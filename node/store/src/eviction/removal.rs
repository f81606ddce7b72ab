//! Removal of segments and files.
//!
//! A segment is deleted only after its surviving blobs are durable elsewhere. The condition for
//! removing a blob is checked under the index's lock, so a lease granted meanwhile holds.

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;
use weir_core::{
    Digest, Error,
    clock::unix_now,
    types::key::{ActionKey, BlobKind},
};
use weir_state::action_records::{ResultEvent, ResultEvents};

use crate::{
    clock::Clock,
    files::{self, FileNames},
    headroom::{Headroom, Resource},
    index::{Index, LargeEntry},
    layout::{
        Body, Encoding, Extent,
        record::{self, NewRecord},
    },
    lease_state::AtomicLeaseState,
    leases::Leases,
    quarantine::{Defect, Quarantine},
    segments::{self, Segment, Segments, queue::Queue},
    statistics::Statistics,
    volume::Volume,
};

/// Bytes of surviving blobs that are moved at a time; also the memory it takes.
const COPY_BYTES: u64 = 4 << 20;

/// Condition for the eviction of a blob, by its namespace.
pub(super) type EvictIf<'a> = &'a dyn Fn(u32, &AtomicLeaseState) -> bool;

/// Removes blobs from the index and the disk. All methods block.
pub(crate) struct Remover {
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
    /// Records which action results were evicted.
    pub(crate) results: ResultEvents,
    /// Held while a segment is emptied and removed, since the compressor does that too. A blocking
    /// mutex: the appender, which its holders wait for, never takes it.
    pub(crate) emptying: Mutex<()>,
}

impl Remover {
    /// Condition for the eviction of one blob of so many bytes, which counts it.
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
                let idle = now.saturating_sub(lease_state.access());
                self.statistics.evicted(now, bytes, idle);
            }
            should_evict
        }
    }

    /// Evicts a segment; its blobs that do not go move to a new one.
    pub(super) fn evict_segment(
        &self,
        number: u32,
        now: u32,
        should_evict: EvictIf<'_>,
    ) -> Result<bool, Error> {
        let _emptying = self.emptying.lock();
        let Some(segment) = self.segments.get(number) else {
            return Ok(true);
        };
        let held = self.segments.blobs_in(&self.index, &segment).into_iter();
        let mut held: Vec<_> = held.map(|blob| (blob.digest(), blob.extent)).collect();
        held.retain(|(digest, extent)| {
            let should_evict = self.counted(digest, extent.stored_len(), now, should_evict);
            let is_gone = self
                .index
                .remove_small_if(digest, extent.location, should_evict);
            if is_gone && digest.space.kind == BlobKind::ActionResult {
                let event = ResultEvent {
                    at: unix_now(),
                    refused: None,
                };
                self.results.add(ActionKey::of_record(digest), event);
            }
            !is_gone
        });
        self.move_blobs(&segment, &held)?;
        // The moved blobs are in newer segments; with the durability of the operating
        // system these must be on disk before the old ones go.
        self.queue.durable_position()?;
        self.remove_segment(&segment)?;
        Ok(true)
    }

    /// Moves all blobs of a sealed segment to a new one and removes it, with its dead records. The
    /// appender leaves out what is purged.
    pub(crate) fn rewrite_segment(&self, number: u32) -> Result<(), Error> {
        self.volume.check_writable()?;
        self.evict_segment(number, self.clock.now(), &|_, _| false)
            .map(drop)
    }

    /// Removes a segment that nothing in the index leads to.
    fn remove_segment(&self, segment: &Segment) -> Result<(), Error> {
        self.volume.check_writable()?;
        self.delete_segment(segment)
    }

    /// The same without a check of the volume, to finish a rewrite while the store closes.
    pub(crate) fn delete_segment(&self, segment: &Segment) -> Result<(), Error> {
        let number = segment.number;
        self.volume
            .remove_file(&segments::path(number), "cannot remove a segment")?;
        self.segments.remove(number);
        self.volume.free(segment.end());
        Ok(())
    }

    /// Removes segments whose last blob was dropped; returns those that are still
    /// active and must be checked again once they are sealed.
    ///
    /// Only for segments that blobs were dropped from: another in which nothing is
    /// found may be one that could not be read.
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

    /// Reads a small blob as it is stored, and passes it to `check`. `None` if it is damaged, and
    /// then it is quarantined.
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

    /// Moves blobs to a new segment, compressed if they were. A damaged one is quarantined.
    fn move_blobs(&self, segment: &Arc<Segment>, held: &[(Digest, Extent)]) -> Result<(), Error> {
        let mut records = Vec::new();
        let mut bytes = 0;
        for (index, (digest, extent)) in held.iter().enumerate() {
            let is_intact = |body: &Body| body.is_of(digest);
            if let Some(body) = self.read_to_move(segment, (digest, *extent), is_intact)? {
                // One that was removed meanwhile is not appended.
                let lease_state = self.index.lease_state(digest).unwrap_or_default();
                let mut record = NewRecord::copy(*digest, body, self.clock.now(), lease_state);
                if extent.encoding() == Encoding::Examined {
                    record.set_examined();
                }
                bytes += record.len();
                records.push((record, extent.location));
            }
            if !records.is_empty() && (bytes >= COPY_BYTES || index + 1 == held.len()) {
                bytes = 0;
                let records = std::mem::take(&mut records);
                // A record has no mark of a retention pass.
                let marks: Vec<_> = records.iter().filter_map(|(it, _)| it.mark()).collect();
                self.leases.persist_blocking(&marks)?;
                self.queue.copy(records)?;
            }
        }
        Ok(())
    }

    pub(super) fn evict_file(
        &self,
        file: &LargeEntry,
        now: u32,
        should_evict: EvictIf<'_>,
    ) -> Result<bool, Error> {
        let (digest, bytes) = (&file.digest, file.extent.stored_len());
        self.remove_file(digest, self.counted(digest, bytes, now, should_evict))
    }

    /// Removes a large blob if `condition` holds for it; returns `true` if it was
    /// removed.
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
