//! Writes checkpoints of the index, in the [format](crate::layout::checkpoint) that recovery reads.
//!
//! Space for a second checkpoint is reserved ([`Volume::refresh_limit`]), so a full store can still
//! write one. Uploads and evictions continue while it is written.

use std::{
    collections::HashSet,
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{
            AtomicU32,
            Ordering::{Relaxed, SeqCst},
        },
    },
};

use parking_lot::{Mutex, MutexGuard};
use weir_core::{Error, disk::DiskFile};

use crate::{
    clock::Clock,
    files::TEMP_DIR,
    index::{Index, Shard},
    layout::{
        Location,
        checkpoint::{Head, INCREMENT_PATH, PATH, Reader, SHARDS, SectionWriter},
    },
    leases::{Leases, marker},
    segments::queue::Queue,
    volume::Volume,
};

/// The number of bytes written between syncs of a checkpoint. The sync of an upload waits behind at
/// most this many.
const SYNC_BYTES: usize = 4 << 20;

/// The highest average rate at which damaged records cause checkpoints to be written. A failing
/// disk reports damage all the time, and its bandwidth is needed for repair.
const DAMAGE_BYTES_PER_SECOND: u64 = 4 << 20;

/// The time after a failed checkpoint in which damaged records do not cause another one.
const DAMAGE_RETRY_SECONDS: u32 = 60;

/// Decides from its location whether a small blob is listed.
type Filter<'a> = &'a mut dyn FnMut(Location) -> bool;

/// Writes checkpoints of the index, one at a time. All methods block.
pub(crate) struct Checkpointer {
    volume: Arc<Volume>,
    clock: Arc<Clock>,
    index: Arc<Index>,
    leases: Arc<Leases>,
    /// This lock is held while a checkpoint is written, since concurrent checkpoints would share a
    /// temporary file. It is a blocking mutex, because only blocking threads write checkpoints.
    writing: Mutex<()>,
    /// The earliest store time at which damaged records cause another checkpoint.
    next_for_damage: AtomicU32,
}

impl Checkpointer {
    pub(crate) fn new(
        volume: Arc<Volume>,
        clock: Arc<Clock>,
        index: Arc<Index>,
        leases: Arc<Leases>,
    ) -> Self {
        Self {
            volume,
            clock,
            index,
            leases,
            writing: Mutex::new(()),
            next_for_damage: AtomicU32::new(0),
        }
    }

    /// Returns `true` if a checkpoint should be written now, so that a restart does not bring
    /// quarantined records back.
    pub(crate) fn is_due_for_damage(&self) -> bool {
        self.lists_damage() && self.clock.now() >= self.next_for_damage.load(Relaxed)
    }

    fn lists_damage(&self) -> bool {
        self.index.unsaved_damage.load(SeqCst) > 0
    }

    fn postpone_for_damage(&self, seconds: u32) {
        let next = self.clock.now().saturating_add(seconds);
        self.next_for_damage.store(next, Relaxed);
    }

    /// Waits for the checkpoint in progress, and delays the next until the guard is dropped.
    pub(crate) fn exclude(&self) -> MutexGuard<'_, ()> {
        self.writing.lock()
    }

    /// Writes a checkpoint of a store that is in use, and gives up if the store is closed.
    /// Evictions hold `moving` while they move blobs to a new segment.
    pub(crate) fn write_current(&self, queue: &Queue, moving: &Mutex<()>) -> Result<(), Error> {
        let _writing = self.writing.lock();
        self.postpone_for_damage(DAMAGE_RETRY_SECONDS);
        let damaged = self.index.unsaved_damage.load(SeqCst);
        self.volume.check_root()?;
        // The checkpoint may omit a blob that moves after this point. Its new record then has every
        // lease from before this point, and the journal has its mark and all later leases.
        let (position, leases) = {
            let _no_moves = moving.lock();
            (queue.durable_position()?, self.leases.begin_checkpoint()?)
        };
        self.replace(PATH, |file| {
            let head = self.head(leases.number, position);
            let may_continue = || self.volume.check_writable();
            self.write_sections(
                file,
                &head,
                &mut |location| location < position,
                &may_continue,
            )?;
            // The checkpoint omits blobs that have moved meanwhile. This call syncs their new
            // records, which a store with `os` durability has not done yet.
            queue.durable_position().map(drop)
        })?;
        self.index.unsaved_damage.fetch_sub(damaged, SeqCst);
        self.postpone_for_damage((self.index.checkpoint_len() / DAMAGE_BYTES_PER_SECOND) as u32);
        self.leases.end_checkpoint(&leases)
    }

    /// Writes a checkpoint of a store that is not in use, and returns its number. All records must
    /// be durable and lie before `end`.
    pub(crate) fn write(&self, end: Location) -> Result<u64, Error> {
        self.volume.check_root()?;
        let leases = self.leases.begin_checkpoint()?;
        let head = self.head(leases.number, end);
        self.replace(PATH, |file| {
            self.write_sections(file, &head, &mut |_| true, &|| Ok(()))
        })?;
        self.leases.end_checkpoint(&leases)?;
        Ok(head.number)
    }

    /// Like [`Self::write`], but discards the lease journal, whose replay would restore leases and
    /// marks that the caller has lowered.
    pub(crate) fn write_without_journal(&self, end: Location) -> Result<(), Error> {
        // Once the journal is closed, the checkpoint starts an empty one.
        self.leases.close();
        self.check(marker::remove(&*self.volume.disk))?;
        self.write(end).map(drop)
    }

    /// Like [`Self::write`], but writes only an increment if a whole checkpoint would be larger
    /// than a segment. An increment cannot remove entries, so damage requires a whole checkpoint.
    pub(crate) fn write_at_shutdown(&self, end: Location) -> Result<u64, Error> {
        let is_large = self.index.checkpoint_len() > self.leases.segment_bytes;
        match Reader::open(&*self.volume.disk) {
            Ok(Some(base)) if is_large && self.leases.is_complete() && !self.lists_damage() => {
                self.write_increment(&base.head, end)
            }
            _ => self.write(end),
        }
    }

    fn write_increment(&self, base: &Head, end: Location) -> Result<u64, Error> {
        self.volume.check_root()?;
        self.leases.write_queued();
        let head = self.head(base.number.wrapping_add(1), end);
        let segments = self.index.counts().segments();
        let mut unlisted: HashSet<u32> = segments.iter().map(|usage| usage.number).collect();
        let mut is_listed = |location: Location| {
            let is_first = !unlisted.is_empty() && unlisted.remove(&location.segment);
            is_first || location >= base.position
        };
        self.replace(INCREMENT_PATH, |file| {
            self.write_sections(file, &head, &mut is_listed, &|| Ok(()))
        })?;
        Ok(head.number)
    }

    fn head(&self, number: u64, position: Location) -> Head {
        let now = self.clock.now();
        Head {
            version: self.index.checkpoint_version(),
            number,
            time: now,
            position,
            lease_floor: self.index.lease_floor(now),
            sections: SHARDS as u32,
        }
    }

    /// Durably replaces the file `name` with a new one that `write` fills and syncs.
    fn replace(
        &self,
        name: &str,
        write: impl FnOnce(&dyn DiskFile) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let disk = &*self.volume.disk;
        let temporary = Path::new(TEMP_DIR).join(name);
        match disk.remove(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(self.volume.fence("cannot remove a file", &error));
            }
            _ => {}
        }
        let file = self.check(disk.create(&temporary))?;
        let written = write(&*file).and_then(|()| {
            self.check(disk.rename(&temporary, Path::new(name)))?;
            self.check(disk.sync_dir(Path::new(TEMP_DIR)))?;
            self.check(disk.sync_dir(Path::new("")))
        });
        if written.is_err() {
            // Best effort: the temporary file would otherwise use scarce space until the next
            // checkpoint.
            let _ = disk.remove(&temporary);
        }
        written
    }

    fn write_sections(
        &self,
        file: &dyn DiskFile,
        head: &Head,
        is_listed: Filter<'_>,
        may_continue: &dyn Fn() -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.check(file.allocate(self.index.checkpoint_len()))?;
        let header = head.encode();
        self.check(file.write_at(&header, 0))?;
        let mut at = header.len() as u64;
        let mut synced = 0;
        each_section(&self.index, head, is_listed, |section| {
            for piece in section.chunks(SYNC_BYTES) {
                may_continue()?;
                self.check(file.write_at(piece, at))?;
                at += piece.len() as u64;
                if at - synced >= SYNC_BYTES as u64 {
                    self.check(file.sync())?;
                    synced = at;
                }
            }
            Ok(())
        })?;
        self.check(file.set_len(at).and_then(|()| file.sync()))
    }

    /// Reports a failed disk operation to the volume.
    fn check<T>(&self, outcome: io::Result<T>) -> Result<T, Error> {
        outcome.map_err(|error| self.volume.failed("cannot write a checkpoint", &error))
    }
}

/// Encodes each shard's section and passes it to `write`. No shard is locked during `write`, so
/// other threads never wait for the disk.
fn each_section(
    index: &Index,
    head: &Head,
    is_listed: Filter<'_>,
    mut write: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    (0..SHARDS).try_for_each(|number| {
        let mut section = Vec::new();
        index.visit_shards(1 << number, |shard| {
            section = encode_section(number, shard, head, is_listed);
        });
        write(&section)
    })
}

fn encode_section(number: usize, shard: &Shard, head: &Head, is_listed: Filter<'_>) -> Vec<u8> {
    let mut section = SectionWriter::new(head, shard.small.len(), shard.large.len());
    for entry in shard.small.iter() {
        if is_listed(entry.extent.location) {
            section.add_small(&entry.key, entry.extent, entry.lease_state.load());
        }
    }
    for entry in &shard.large {
        section.add_large(&entry.digest, entry.extent, entry.lease_state.load());
    }
    section.finish(number)
}

#[cfg(test)]
mod tests {
    use weir_core::{Digest, Keyspace};

    use super::*;
    use crate::{
        index::shard_of,
        layout::{Extent, FileExtent, checkpoint::Version},
        lease_state::LeaseState,
    };

    fn section_of(index: &Index, number: usize, head: &Head) -> Vec<u8> {
        let mut sections = Vec::new();
        let collect = |section: &[u8]| {
            sections.push(section.to_vec());
            Ok(())
        };
        each_section(index, head, &mut |_| true, collect).unwrap();
        sections.swap_remove(number)
    }

    #[test]
    fn sections_stay_as_they_are() {
        let mut head = Head {
            version: Version::Namespaces,
            number: 1,
            time: 2,
            position: Location {
                segment: 3,
                offset: 4,
            },
            lease_floor: 5,
            sections: 6,
        };
        let index = Index::new();
        let digest = |size| Digest {
            hash: [0xab; 32],
            size,
            space: Keyspace::of_namespace(6),
        };
        let lease_state = LeaseState {
            access: 7,
            lease_end: 8,
            pass: 9,
        };
        index.put_small(
            digest(9),
            Extent::example(Location {
                offset: 3,
                ..head.position
            }),
            lease_state,
        );
        index.put_large(digest(10), FileExtent::of_upload(10).unwrap(), lease_state);
        let number = shard_of(&[0xab; 32]);
        let section = section_of(&index, number, &head);
        let small = [9, 6, 3, 3, 7, 8].map(u32::to_le_bytes);
        let large = [10, 0, 6, 7, 8].map(u32::to_le_bytes);
        let expected = [
            &[1, 1, 0, 0, 0, 0, 42, 0][..],
            &[56, 0, 0, 0, 52, 0, 0, 0],
            &section[16..20],
            &[0xab; 32],
            small.as_flattened(),
            &[0xab; 32],
            large.as_flattened(),
        ];
        assert_eq!(section, expected.concat());
        head.version = Version::Passes;
        let section = section_of(&index, number, &head);
        let expected = [
            &[1, 1, 0, 0, 0, 0, 42, 0][..],
            &[60, 0, 0, 0, 56, 0, 0, 0],
            &section[16..20],
            &[0xab; 32],
            small.as_flattened(),
            &[9, 0, 0, 0],
            &[0xab; 32],
            large.as_flattened(),
            &[9, 0, 0, 0],
        ];
        assert_eq!(section, expected.concat());
        head.version = Version::Encodings;
        index.set_examined(&digest(9), index.locate(&digest(9)).unwrap());
        let section = section_of(&index, number, &head);
        let expected = [
            &[1, 1, 0, 0, 0, 0, 42, 0][..],
            &[64, 0, 0, 0, 64, 0, 0, 0],
            &section[16..20],
            &[0xab; 32],
            small.as_flattened(),
            &[9, 0, 0, 0, 11, 0, 0, 1],
            &[0xab; 32],
            large.as_flattened(),
            &[9, 0, 0, 0, 94, 0, 0, 0, 0, 0, 0, 0],
        ];
        assert_eq!(section, expected.concat());
    }

    #[test]
    fn nobody_waits_for_the_disk_with_a_shard() {
        let index = Index::new();
        for number in 0..1_000u32 {
            let digest = Digest::of(&number.to_le_bytes());
            index.put_large(
                digest,
                FileExtent::of_upload(digest.size).unwrap(),
                LeaseState::default(),
            );
        }
        let mut bytes = 0;
        let head = Head {
            version: Version::Passes,
            number: 1,
            time: 0,
            position: Location {
                segment: 1,
                offset: 0,
            },
            lease_floor: 0,
            sections: SHARDS as u32,
        };
        let write = |section: &[u8]| {
            assert!(index.is_free());
            bytes += section.len();
            Ok(())
        };
        each_section(&index, &head, &mut |_| true, write).unwrap();
        assert_eq!(bytes, SHARDS * 20 + 1_000 * 56);
    }
}
