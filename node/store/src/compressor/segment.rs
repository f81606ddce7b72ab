//! Compression of small blobs: their records are written to a new segment, which replaces the old.
//!
//! The tempting alternative is to pass them to the appender. But old blobs would then share
//! segments with new uploads, and eviction would have to copy one or the other. Uploads would also
//! wait for the compressor's bytes in their group commits.
//!
//! When uploads trickle in, each round makes a short segment. So a new segment absorbs short ones
//! that are next to it in the order of last use and at most twice its size. A record that is copied
//! again thus ends up in a segment at least 1.5 times as large, and few short ones remain.

use std::{mem, sync::Arc};

use bytes::Bytes;
use weir_core::{
    Error,
    blob::{FRAME_BYTES, Frame},
};

use super::{Abort, Compressor, LEVEL, MIN_SAVING, throttle::Throttle};
use crate::{
    index::{SegmentUse, SmallEntry},
    layout::{
        Body, Encoding,
        record::{self, NewRecord},
    },
    new_segment::NewSegment,
    segments::Segment,
};

/// A segment counts as short if it is smaller than `store.segment_bytes` divided by this.
const SHORT: u64 = 4;

/// The weight of already compressed bytes, which a rewrite only copies, when [`MIN_SAVING`] is
/// applied.
const COPY_COST: u64 = 4;

/// The total size of the blobs that are hashed in one batch.
const GROUP_BYTES: u64 = 1 << 20;

/// A record and its encoded bytes.
type Encoded = (NewRecord, Bytes);

/// The segments before and after one segment in order of last use. In each list, the nearest
/// segment is last.
struct Neighbours {
    older: Vec<SegmentUse>,
    newer: Vec<SegmentUse>,
}

impl Compressor {
    /// Rewrites a segment with compression. If that would save too little, removes its blobs from
    /// the backlog instead.
    pub(super) fn compress_segment(
        &self,
        number: u32,
        throttle: &mut Throttle<'_>,
    ) -> Result<(), Abort> {
        let Some(segment) = self.segments.get(number) else {
            return Ok(());
        };
        // Sealing early creates short segments, so avoid it for incompressible blobs.
        let is_worthwhile = self.examine(&segment, throttle)?;
        let is_short = !segment.is_active() && segment.end() < self.segment_bytes / SHORT;
        if !is_worthwhile && !is_short {
            return Ok(());
        }
        let mut neighbours = self.neighbours(number);
        if !is_worthwhile && self.next_to_absorb(&neighbours, segment.end()).is_none() {
            return Ok(());
        }
        if segment.is_active() {
            self.queue.seal()?;
        }
        let mut new = NewSegment::create(&self.volume, &self.names)?;
        let mut next = Some(segment);
        let mut replaces = Vec::new();
        while let Some(segment) = next {
            neighbours.remove(segment.number);
            self.copy_blobs(&segment, &mut new, throttle)?;
            replaces.push(segment);
            next = self.next_to_absorb(&neighbours, new.len());
        }
        Ok(self.install(new, &replaces)?)
    }

    /// Compresses a segment's backlog until it is clear that a rewrite would save enough, and then
    /// returns `true`. Otherwise removes the blobs from the backlog and returns `false`.
    fn examine(&self, segment: &Arc<Segment>, throttle: &mut Throttle<'_>) -> Result<bool, Abort> {
        let mut backlog = self.segments.blobs_in(&self.index, segment);
        let cost = |blob: &SmallEntry| match blob.extent.encoding() {
            Encoding::Compressed => blob.extent.stored_len() * COPY_COST,
            _ => blob.footprint().backlog,
        };
        let bytes: u64 = backlog.iter().map(cost).sum();
        backlog.retain(|blob| blob.footprint().backlog > 0);
        let mut saved = 0;
        let mut compressible = Vec::new();
        for blob in &backlog {
            throttle.pace()?;
            let digest = blob.digest();
            let read = self
                .remover
                .read_to_move(segment, (&digest, blob.extent), |_| true);
            let Some(body) = read? else { continue };
            let Body::Frames(frames) = compress(body) else {
                self.index.set_examined(&digest, blob.extent.location);
                continue;
            };
            let savings = frames
                .iter()
                .map(|frame| frame.plain_len() - frame.encoded().len());
            saved += savings.sum::<usize>() as u64;
            if saved > bytes / MIN_SAVING {
                return Ok(true);
            }
            compressible.push(blob);
        }
        for blob in compressible {
            self.index
                .set_examined(&blob.digest(), blob.extent.location);
        }
        Ok(false)
    }

    fn neighbours(&self, number: u32) -> Neighbours {
        let mut older = self.index.counts().segments();
        older.sort_unstable();
        let Some(place) = older.iter().position(|usage| usage.number == number) else {
            let older = Vec::new();
            let newer = Vec::new();
            return Neighbours { older, newer };
        };
        let newer = older.drain(place..).skip(1).rev().collect();
        Neighbours { older, newer }
    }

    /// Returns a neighbouring segment that is small enough to be merged into a new segment of `len`
    /// bytes.
    fn next_to_absorb(&self, neighbours: &Neighbours, len: u64) -> Option<Arc<Segment>> {
        let max_len = (2 * len)
            .min(self.segment_bytes / SHORT)
            .min(self.segment_bytes.saturating_sub(len));
        let nearest = [&neighbours.older, &neighbours.newer].map(|side| side.last());
        let nearest = nearest.into_iter().flatten();
        nearest
            .filter_map(|usage| self.segments.get(usage.number))
            .find(|segment| !segment.is_active() && segment.end() <= max_len)
    }

    /// Copies the blobs of a sealed segment into the new segment, compressing those in the backlog.
    fn copy_blobs(
        &self,
        segment: &Arc<Segment>,
        new: &mut NewSegment<'_>,
        throttle: &mut Throttle<'_>,
    ) -> Result<(), Abort> {
        let blobs = self.segments.blobs_in(&self.index, segment);
        let mut group = Vec::new();
        let mut group_bytes = 0;
        for (place, blob) in blobs.iter().enumerate() {
            throttle.pace()?;
            let stored = (&blob.digest(), blob.extent);
            if let Some(body) = self.remover.read_to_move(segment, stored, |_| true)? {
                let is_backlog = blob.footprint().backlog > 0;
                let body = if is_backlog { compress(body) } else { body };
                group.push((blob, self.encode(blob, body)));
                group_bytes += blob.digest().size;
            }
            if group_bytes >= GROUP_BYTES || place + 1 == blobs.len() {
                self.append_verified(segment, mem::take(&mut group), new)?;
                group_bytes = 0;
            }
        }

        Ok(())
    }

    fn encode(&self, blob: &SmallEntry, body: Body) -> Encoded {
        let now = self.clock.now();
        let lease_state = blob.lease_state.load();
        let record = NewRecord::copy(blob.digest(), body, now, lease_state);
        let bytes = record.to_vec().into();
        (record, bytes)
    }

    /// Verifies the new records of a group of blobs in one hashing batch, and appends them to the
    /// new segment.
    fn append_verified(
        &self,
        segment: &Arc<Segment>,
        group: Vec<(&SmallEntry, Encoded)>,
        new: &mut NewSegment<'_>,
    ) -> Result<(), Abort> {
        let records = group
            .iter()
            .map(|(_, (record, bytes))| (bytes.clone(), record.digest));
        let verified = record::verify_all(records);
        for ((blob, encoded), is_verified) in group.into_iter().zip(verified) {
            let encoded = if is_verified {
                Some(encoded)
            } else {
                self.copy_unchanged(segment, blob)?
            };
            let Some((mut record, bytes)) = encoded else {
                continue;
            };
            record.set_examined();
            new.append(&record, &bytes, blob.extent.location)?;
        }
        Ok(())
    }

    /// Re-encodes a blob in its currently stored form and verifies it. Returns `None` if it was
    /// quarantined. A blob counts as damaged only if it fails verification in this form.
    fn copy_unchanged(
        &self,
        segment: &Arc<Segment>,
        blob: &SmallEntry,
    ) -> Result<Option<Encoded>, Error> {
        let digest = blob.digest();
        let mut copy = None;
        self.remover
            .read_to_move(segment, (&digest, blob.extent), |body| {
                let encoded = Some(self.encode(blob, body.clone()));
                copy = encoded.filter(|(_, bytes)| record::verify(bytes, &digest));
                copy.is_some()
            })?;
        Ok(copy)
    }

    /// Renames the new segment into place, points the index to it, and removes the segments that it
    /// replaces.
    fn install(&self, mut new: NewSegment<'_>, replaces: &[Arc<Segment>]) -> Result<(), Error> {
        new.seal()?;
        new.output.sync()?;
        self.guard.write()?;
        // A concurrent checkpoint could list a moved blob at neither location, and lose its lease.
        let _no_checkpoint = self.checkpointer.exclude();
        let _emptying = self.remover.emptying.lock();
        if replaces
            .iter()
            .any(|segment| self.segments.get(segment.number).is_none())
        {
            // One of the old segments was evicted in the meantime, and a crash must not bring its
            // blobs back.
            return Ok(());
        }
        self.remover.install(new)?;
        replaces
            .iter()
            .try_for_each(|segment| self.remover.delete_segment(segment))
    }
}

impl Neighbours {
    fn remove(&mut self, number: u32) {
        self.older.pop_if(|usage| usage.number == number);
        self.newer.pop_if(|usage| usage.number == number);
    }
}

/// Compresses a plain body. Returns it unchanged if no frame shrinks.
fn compress(body: Body) -> Body {
    let Body::Plain(bytes) = &body else {
        return body;
    };
    let parts = bytes
        .chunks(FRAME_BYTES)
        .map(|chunk| bytes.slice_ref(chunk));
    let frames: Vec<_> = parts.map(|part| Frame::compress(part, LEVEL)).collect();
    if frames.iter().all(|frame| matches!(frame, Frame::Plain(_))) {
        body
    } else {
        Body::Frames(frames)
    }
}
