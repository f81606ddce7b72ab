//! Writes checkpoints of the index, in the [format](crate::layout::checkpoint) that recovery reads.
//!
//! Space for a second checkpoint is reserved ([`Volume::refresh_limit`]), so a full store can still
//! write one.

use std::{io, path::Path, sync::Arc};

use parking_lot::{Mutex, MutexGuard};
use weir_core::Error;

use crate::{
    clock::Clock,
    files::TEMP_DIR,
    index::{Index, Shard},
    layout::{
        Location,
        checkpoint::{Head, PATH, SHARDS, SectionWriter},
    },
    leases::Leases,
    segments::queue::Queue,
    volume::Volume,
};

/// The number of bytes written between syncs of a checkpoint. A single sync of gigabytes would look
/// like a disk stall.
const SYNC_BYTES: u64 = 16 << 20;

/// Writes checkpoints of the index, one at a time.
pub(crate) struct Checkpointer {
    volume: Arc<Volume>,
    clock: Arc<Clock>,
    index: Arc<Index>,
    leases: Arc<Leases>,
    /// This lock is held while a checkpoint is written, since concurrent checkpoints would share a
    /// temporary file. It is a blocking mutex, because only blocking threads write checkpoints.
    writing: Mutex<()>,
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
        }
    }

    /// Waits for the checkpoint in progress, and delays the next until the guard is dropped.
    pub(crate) fn exclude(&self) -> MutexGuard<'_, ()> {
        self.writing.lock()
    }

    /// Writes a checkpoint of everything that the appender has made durable. Blocks.
    pub(crate) fn write_current(&self, queue: &Queue) {
        let _writing = self.writing.lock();
        // The cause of a failure was logged where it occurred.
        let Ok(position) = queue.durable_position() else {
            return;
        };
        if let Err(error) = self.write(position) {
            tracing::warn!(%error, "cannot write a checkpoint of the index");
        }
    }

    /// Replaces the checkpoint, and returns the new checkpoint's number. All records before
    /// `position` must be durable and in the index.
    pub(crate) fn write(&self, position: Location) -> Result<u64, Error> {
        let volume = &self.volume;
        volume.check_root()?;
        let leases = self.leases.begin_checkpoint()?;
        let temporary = Path::new(TEMP_DIR).join(PATH);
        let now = self.clock.now();
        let head = Head {
            version: self.index.checkpoint_version(),
            number: leases.number,
            time: now,
            position,
            lease_floor: self.index.lease_floor(now),
            sections: SHARDS as u32,
        };
        match volume.disk.remove(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(volume.fence("cannot remove a file", &error));
            }
            _ => {}
        }
        let written = self.write_file(&temporary, &head).and_then(|()| {
            let disk = &*volume.disk;
            disk.rename(&temporary, Path::new(PATH))?;
            disk.sync_dir(Path::new(TEMP_DIR))?;
            disk.sync_dir(Path::new(""))
        });
        if let Err(error) = written {
            // Best effort: the temporary file would otherwise use scarce space until the next
            // checkpoint.
            let _ = volume.disk.remove(&temporary);
            return Err(volume.failed("cannot write a checkpoint", &error));
        }
        self.leases.end_checkpoint(&leases)?;
        Ok(head.number)
    }

    fn write_file(&self, path: &Path, head: &Head) -> io::Result<()> {
        let file = self.volume.disk.create(path)?;
        file.allocate(self.index.checkpoint_len())?;
        let header = head.encode();
        file.write_at(&header, 0)?;
        let (mut at, mut synced) = (header.len() as u64, 0);
        each_section(&self.index, head, |section| {
            file.write_at(section, at)?;
            at += section.len() as u64;
            if at - synced >= SYNC_BYTES {
                file.sync()?;
                synced = at;
            }
            Ok(())
        })?;
        file.set_len(at)?;
        file.sync()
    }
}

/// Encodes each shard's section and passes it to `write`. No shard is locked during `write`, so
/// other threads never wait for the disk.
fn each_section(
    index: &Index,
    head: &Head,
    mut write: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    (0..SHARDS).try_for_each(|number| {
        let mut section = Vec::new();
        index.visit_shards(1 << number, |shard| {
            section = encode_section(number, shard, head);
        });
        write(&section)
    })
}

fn encode_section(number: usize, shard: &Shard, head: &Head) -> Vec<u8> {
    let mut section = SectionWriter::new(head, shard.small.len(), shard.large.len());
    for entry in shard.small.iter() {
        if entry.extent.location < head.position {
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
        each_section(index, head, collect).unwrap();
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
        each_section(&index, &head, write).unwrap();
        assert_eq!(bytes, SHARDS * 20 + 1_000 * 56);
    }
}
