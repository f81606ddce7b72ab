//! [`Inventory`] of the local disk: what repair lists, reads, adopts and drops.
//!
//! In addition to the guarantees of [`Inventory`]:
//!
//! - summaries are updated as blobs are added and removed, so their cost does not depend on the
//!   number of blobs; listing slots visits only the shards that contain them;
//! - a closed or fenced store claims to hold nothing, so that no other node drops a copy because of
//!   it;
//! - dropping a small copy leaves its record on disk. The space is reclaimed when the segment holds
//!   no other blob, or when it is evicted. If the node crashes before the next checkpoint, the copy
//!   is found again, and is offered and dropped once more;
//! - times are whole seconds. If a blob was used just before it was listed, a later lease renewal
//!   may go unnoticed by as much as the age of the list. Callers of `drop_copies` therefore
//!   subtract the age of the list from `lease_seconds`.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use weir_core::{
    Digest, Error, Keyspace, Slot,
    blob::{
        BlobStore, BlobStream, ByteRange, Frame, FrameStream, Held, Inventory, Put,
        SMALL_BLOB_BYTES, ScanPage, Summaries, Verified, VerifySteps, Version, put_verified,
    },
    types::{ids::SLOTS, key::ActionKey},
};

use super::{LocalStore, scan};
use crate::{
    blocking::blocking,
    clock::Clock,
    error::closed,
    eviction::removal::Remover,
    index::{Index, Shard},
    layout::checkpoint::SHARDS,
    lease_state::{Moment, Source},
    maintenance_queue::MaintenanceQueue,
    read::pool::Lane,
    volume::Volume,
};

/// Maximum number of blobs that are listed on the async thread, which takes about 100 µs.
const MAX_INLINE_LISTING: u64 = 4_096;

/// Maximum number of attempts to drop a replica that an eviction keeps moving.
const MAX_DROP_ATTEMPTS: u32 = 8;

#[async_trait]
impl Inventory for LocalStore {
    fn version(&self) -> Version {
        self.index.counts().version()
    }

    fn compresses(&self) -> bool {
        self.compressor.control.is_enabled()
    }

    fn writes_slowly(&self) -> bool {
        self.write_speed.is_slow()
    }

    fn summaries(&self) -> Summaries {
        self.index.counts().summaries()
    }

    async fn list(&self, slots: &[Slot]) -> Result<Vec<Held>, Error> {
        let wanted = SlotSet::of(slots);
        let (blobs, _) = self.index.counts().totals();
        let visited = blobs / SHARDS as u64 * u64::from(wanted.shards.count_ones());
        let index = self.index.clone();
        let now = self.clock.now();
        let mut blobs = if visited <= MAX_INLINE_LISTING {
            list(&index, now, &wanted)
        } else {
            blocking(move || list(&index, now, &wanted)).await?
        };
        self.uptime.hide_ended_leases(&mut blobs, now);
        Ok(blobs)
    }

    fn cluster_uptime(&self) -> u32 {
        self.uptime.seconds()
    }

    async fn follow_cluster_uptime(&self, seconds: u32) -> Result<(), Error> {
        let uptime = self.uptime.clone();
        if uptime.is_behind(seconds) {
            blocking(move || uptime.catch_up(seconds)).await
        } else {
            Ok(())
        }
    }

    async fn scan(&self, slots: &weir_core::SlotSet, position: u64) -> Result<ScanPage, Error> {
        let index = self.index.clone();
        let segments = self.segments.clone();
        let slots = slots.clone();
        let now = self.clock.now();
        let page = move || scan::page(&index, &segments, &slots, position, now);
        let mut page = self.reader.pool.run(Lane::Background, page).await?;
        self.uptime.hide_ended_leases(&mut page.blobs, now);
        Ok(page)
    }

    async fn idle(&self, digests: &[Digest]) -> Result<Vec<Option<u32>>, Error> {
        let now = self.clock.now();
        let idle = |digest: &Digest| {
            if digest.is_empty_blob() {
                Some(0)
            } else {
                let lease_state = self.index.lease_state(digest);
                lease_state.map(|held| now.saturating_sub(held.last_use()))
            }
        };
        let idle = digests.iter().map(idle).collect();
        if self.volume.is_closed() {
            Err(closed())
        } else {
            Ok(idle)
        }
    }

    async fn hold(&self, blobs: &[Held]) -> Vec<bool> {
        let now = self.clock.now();
        let mut renewed = Vec::new();
        let mut hold = |blob: &Held| {
            let source = Source::adopted(blob, now);
            let here = self.index.renew(&blob.digest, source, now);
            renewed.extend(here.renewal());
            here.is_present()
        };
        let held = blobs.iter();
        let held: Vec<bool> = held
            .map(|blob| blob.digest.is_empty_blob() || hold(blob))
            .collect();
        let persisted = self.leases.persist(&renewed).await;
        // Check this after saving the leases, because a store that was closed in the meantime has
        // not saved them.
        match persisted.and_then(|()| self.volume.check_writable()) {
            Ok(()) => held,
            Err(_) => vec![false; blobs.len()],
        }
    }

    fn declines(&self, blob: &Held) -> bool {
        self.admission.declines(blob)
    }

    async fn read(&self, digest: Digest) -> Result<BlobStream, Error> {
        self.reader
            .stream(digest, ByteRange::ALL.bytes_of(digest)?)
            .await
    }

    async fn read_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        self.reader.read_all(digests).await
    }

    async fn read_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        self.reader.frames(digest).await
    }

    async fn read_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        self.reader.read_all_frames(digests, Lane::Background).await
    }

    async fn verify(&self, digest: Digest) -> Result<VerifySteps, Error> {
        self.reader.verify(digest).await
    }

    async fn verify_batch(&self, digests: &[Digest]) -> Vec<Result<(), Error>> {
        self.reader.verify_batch(digests).await
    }

    async fn adopt(&self, blob: Held) -> Result<Put, Error> {
        self.begin_adoption(&blob).await
    }

    async fn adopt_batch(&self, blobs: Vec<(Verified, Held)>) -> Vec<Result<(), Error>> {
        let now = self.clock.now();
        let mut responses = vec![Ok(()); blobs.len()];
        let mut small = Vec::new();
        let mut places = Vec::new();
        for (place, (blob, held)) in blobs.into_iter().enumerate() {
            let held = Held {
                digest: blob.digest(),
                ..held
            };
            if held.digest.size <= SMALL_BLOB_BYTES {
                small.push((blob, Source::adopted(&held, now)));
                places.push(place);
            } else {
                responses[place] = match self.begin_adoption(&held).await {
                    Ok(put) => put_verified(put, blob).await,
                    Err(error) => Err(error),
                };
            }
        }
        if !small.is_empty() {
            let adopted = self.small_writer.adopt_all(small).await;
            for (place, response) in places.into_iter().zip(adopted) {
                responses[place] = response;
            }
        }
        responses
    }

    async fn newest_result(
        &self,
        space: Keyspace,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error> {
        // A store that accepts no writes may be missing newer results.
        self.volume.check_writable()?;
        while let Some(digest) = self.index.newest_result(space, action) {
            let read = self.get_batch(&[digest]).await.pop();
            match read {
                Some(Ok(bytes)) => return Ok(Some(Verified::of_within(bytes, space))),
                // The result was evicted in the meantime, so look for the next newest.
                Some(Err(Error::NotFound(_))) | None => {}
                Some(Err(error)) => return Err(error),
            }
        }
        Ok(None)
    }

    async fn drop_copies(&self, blobs: &[Held]) -> Result<u64, Error> {
        // Owners may decline a copy that has no mark, so this store's marks must be complete first.
        self.eviction.permit.wait().await?;
        let replica_remover = ReplicaRemover {
            volume: self.volume.clone(),
            clock: self.clock.clone(),
            index: self.index.clone(),
            maintenance: self.maintenance.clone(),
            remover: self.remover.clone(),
        };
        let blobs = blobs.to_vec();
        let dropped = blocking(move || replica_remover.drop_all(&blobs));
        self.volume.unless_stalled(dropped).await?
    }
}

impl LocalStore {
    /// Begins the transfer of a replica, unless it is stored already.
    async fn begin_adoption(&self, blob: &Held) -> Result<Put, Error> {
        let now = self.clock.now();
        let source = Source::adopted(blob, now);
        if blob.digest.is_empty_blob() {
            return Ok(Put::Present);
        }
        let here = self.index.renew(&blob.digest, source, now);
        if here.is_present() {
            self.leases.persist(here.renewal().as_slice()).await?;
            return Ok(Put::Present);
        }
        self.begin(blob.digest, source).await
    }
}

fn list(index: &Index, now: u32, wanted: &SlotSet) -> Vec<Held> {
    let moment = index.moment(now);
    let floor = index.lease_floor(now);
    let mut held = Vec::new();
    let visit = |shard: &Shard| {
        let small = shard.small.iter();
        let small = small.filter(|entry| wanted.has(Slot::of_hash(&entry.key.hash)));
        held.extend(small.map(|entry| entry.lease_state.held(entry.digest(), moment, floor)));
        let large = shard.large.iter();
        let large = large.filter(|entry| wanted.has(entry.digest.slot()));
        held.extend(large.map(|entry| entry.lease_state.held(entry.digest, moment, floor)));
    };
    index.visit_shards(wanted.shards, visit);
    held
}

/// Removes replicas on behalf of repair. It runs on a blocking thread.
struct ReplicaRemover {
    volume: Arc<Volume>,
    clock: Arc<Clock>,
    index: Arc<Index>,
    maintenance: Arc<MaintenanceQueue>,
    remover: Arc<Remover>,
}

impl ReplicaRemover {
    fn drop_all(&self, blobs: &[Held]) -> Result<u64, Error> {
        let mut dropped = 0;
        let mut segments = Vec::new();
        let outcome = blobs.iter().try_for_each(|blob| {
            self.volume.check_writable()?;
            let now = self.index.moment(self.clock.now());
            if blob.digest.size > SMALL_BLOB_BYTES {
                let is_removed = self.remover.remove_file(&blob.digest, |lease_state| {
                    lease_state.is_unchanged_since(blob, now)
                })?;
                dropped += u64::from(is_removed);
            } else if let Some(segment) = self.drop_small(blob, now) {
                dropped += 1;
                segments.push(segment);
            }
            Ok(())
        });
        self.maintenance.dropped(&segments);
        // Report the replicas that were dropped, even if a later one failed.
        match outcome {
            Err(error) if dropped == 0 => Err(error),
            _ => Ok(dropped),
        }
    }

    /// Removes a small replica from the index, unless it was used since it was listed. Returns its
    /// segment.
    fn drop_small(&self, blob: &Held, now: Moment) -> Option<u32> {
        for _ in 0..MAX_DROP_ATTEMPTS {
            let location = self.index.locate(&blob.digest)?;
            let mut unchanged = true;
            let is_removed = self
                .index
                .remove_small_if(&blob.digest, location, |lease_state| {
                    unchanged = lease_state.is_unchanged_since(blob, now);
                    unchanged
                });
            if is_removed {
                return Some(location.segment);
            }
            if !unchanged {
                return None;
            }
            // The blob was moved to another segment, so look it up again.
        }
        None
    }
}

/// A set of slots, and the index shards that contain them.
struct SlotSet {
    bits: Box<[u64; SLOTS / 64]>,
    /// A bit mask with one bit for each shard.
    shards: u64,
}

impl SlotSet {
    fn of(slots: &[Slot]) -> Self {
        let mut set = Self {
            bits: Box::new([0; SLOTS / 64]),
            shards: 0,
        };
        for slot in slots {
            let index = slot.index();
            set.bits[index / 64] |= 1 << (index % 64);
            set.shards |= 1 << (index * SHARDS / SLOTS);
        }
        set
    }

    fn has(&self, slot: Slot) -> bool {
        let index = slot.index();
        self.bits[index / 64] & (1 << (index % 64)) != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::shard_of;

    #[test]
    fn a_slot_lies_in_the_shard_of_its_blobs() {
        for number in 0..2_000u32 {
            let digest = Digest::of(&number.to_le_bytes());
            let set = SlotSet::of(&[digest.slot()]);
            assert_eq!(set.shards, 1 << shard_of(&digest.hash));
            assert!(set.has(digest.slot()));
            assert_eq!(
                set.bits.iter().map(|bits| bits.count_ones()).sum::<u32>(),
                1
            );
        }
        let all: Vec<_> = Slot::all().collect();
        assert_eq!(SlotSet::of(&all).shards, u64::MAX);
    }
}
