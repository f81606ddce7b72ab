//! Checkpoint of the index on disk, so that a start need not read every segment.
//!
//! ```text
//! header: magic u32, version u32, number u64, store time u32, position
//!         (segment u32, offset u32), lease floor u32, number of sections u32,
//!         CRC-32C of those u32
//! section, for each shard: packed keyspace [6] without its namespace, shard u16, bytes of
//!         small and of large entries u32 each, CRC-32C of those and what follows u32
//!         small: hash [32] size u24 kind u8 namespace u32 segment u32 offset u32 access u32
//!                lease u32 retention pass u32
//!         large: hash [32] size u56 kind u8 namespace u32 access u32 lease u32 retention pass u32
//! ```
//!
//! Version 5 has no retention passes. It is written where none has kept a blob yet, so that a
//! weir from before them reads it.
//!
//! It lists the small blobs that lie before its position; records from there on are
//! found by a scan. It can be rebuilt from segments and files, but for the last uses and
//! leases of blobs: a damaged one is ignored, one of another version is refused.
//! Sections of other kinds of blobs may have other entries.
//!
//! The space for the next one beside the last is kept free of blobs
//! ([`Core::refresh_limit`]), so that a full store still has one written.
//!
//! Leases that are extended later are in a journal of their own: see `leases`.

use std::{io, path::Path};

use weir_cluster::{
    Digest, Error, Keyspace,
    journal::disk::{Disk, DiskFile, read_exact_at},
};

use super::{
    Index, LargeEntry, Location, SHARDS, Shard, SmallEntry, number_of,
    retention::{AtomicRetention, Retention},
    space_of,
};
use crate::store::{
    UnknownFormat,
    core::Core,
    files::TEMP_DIR,
    segments::record::{ALIGN, record_len, u32_at, u64_at},
};

pub(crate) const PATH: &str = "index.checkpoint";

const MAGIC: u32 = u32::from_le_bytes(*b"WrIx");
/// 2: shards go by the first bits of the hash. 3: numbers ascend. 4: sections name
/// their keyspace. 5: entries name their namespace. 6: and the retention pass that keeps
/// the blob.
const VERSION: u32 = 6;
const WITHOUT_PASSES: u32 = 5;
const HEADER: usize = 40;
const SECTION_HEADER: usize = 20;
const SMALL: usize = 60;
/// Bits of the size of a large blob; those above it are for its keyspace.
const LARGE_SIZE: u64 = (1 << 56) - 1;
const LARGE: usize = 56;
/// Bytes of a retention pass, the last part of an entry.
const PASS: usize = 4;

/// Bytes after which a checkpoint is synced. One sync of gigabytes would look like a stall.
const SYNC_BYTES: u64 = 16 << 20;

/// Header of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Head {
    /// `true` if its entries have retention passes.
    pub(crate) has_passes: bool,
    /// Higher than that of every checkpoint before it.
    pub(crate) number: u64,
    /// Store time at which it was written.
    pub(crate) time: u32,
    /// All records before this place are covered.
    pub(crate) position: Location,
    pub(crate) lease_floor: u32,
    pub(crate) sections: u32,
}

/// Entries of one shard.
pub(crate) struct Section {
    pub(crate) shard: usize,
    has_passes: bool,
    small: Vec<u8>,
    large: Vec<u8>,
}

/// Bytes a checkpoint takes now, at most; a little more if blobs come meanwhile.
pub(crate) fn size(index: &Index) -> u64 {
    let (blobs, _) = index.counts().totals();
    (HEADER + SHARDS * SECTION_HEADER) as u64 + blobs * SMALL as u64
}

/// Replaces the checkpoint. All records before `position` are durable and in
/// the index.
pub(crate) fn write(core: &Core, position: Location) -> Result<(), Error> {
    let volume = &core.volume;
    volume.check_root()?;
    let leases = core.begin_checkpoint()?;
    let temporary = Path::new(TEMP_DIR).join(PATH);
    let now = core.clock.now();
    let head = Head {
        has_passes: core.index.has_marks(),
        number: leases.number,
        time: now,
        position,
        lease_floor: core.index.lease_floor(now),
        sections: SHARDS as u32,
    };
    match volume.disk.remove(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(volume.fence("cannot remove a file", &error));
        }
        _ => {}
    }
    let written = write_file(core, &temporary, &head).and_then(|()| {
        let disk = &*volume.disk;
        disk.rename(&temporary, Path::new(PATH))?;
        disk.sync_dir(Path::new(TEMP_DIR))?;
        disk.sync_dir(Path::new(""))
    });
    if let Err(error) = written {
        // Best effort: it would take space until the next one, and there was too
        // little.
        let _ = volume.disk.remove(&temporary);
        return Err(volume.failed("cannot write a checkpoint", &error));
    }
    core.end_checkpoint(&leases)
}

fn write_file(core: &Core, path: &Path, head: &Head) -> io::Result<()> {
    let file = core.volume.disk.create(path)?;
    file.allocate(size(&core.index))?;
    file.write_at(&head.encode(), 0)?;
    let (mut at, mut synced) = (HEADER as u64, 0);
    each_section(&core.index, head, |section| {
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

/// Writes the sections, each while no shard is locked: another thread that wants it
/// would wait for the disk.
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

/// An intact checkpoint, read section by section.
pub(crate) struct Reader {
    file: std::sync::Arc<dyn DiskFile>,
    pub(crate) head: Head,
    at: u64,
    len: u64,
}

impl Reader {
    /// Opens the checkpoint; `None` if there is none or it is damaged.
    pub(crate) fn open(disk: &dyn Disk) -> io::Result<Option<Self>> {
        let file = match disk.open(Path::new(PATH)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let len = file.len()?;
        let Ok(header) = read_exact_at(&*file, HEADER, 0) else {
            return Ok(None);
        };
        let Some(head) = Head::parse(&header)? else {
            return Ok(None);
        };
        Ok(Some(Self {
            file,
            head,
            at: HEADER as u64,
            len,
        }))
    }

    /// The next section; `None` if it is damaged.
    pub(crate) fn section(&mut self) -> Result<Option<Section>, UnknownFormat> {
        let Some((header, mut small)) = self.intact_section() else {
            return Ok(None);
        };
        Keyspace::unpack_at(&header, 0)?;
        let large = small.split_off(u32_at(&header, 8) as usize);
        let shard = usize::from(u16::from_le_bytes([header[6], header[7]]));
        let section = Section {
            shard,
            has_passes: self.head.has_passes,
            small,
            large,
        };
        let fits = shard < SHARDS
            && section.small.len().is_multiple_of(section.entry(SMALL))
            && section.large.len().is_multiple_of(section.entry(LARGE));
        Ok(fits.then_some(section))
    }

    /// Header and entries of the next section, whole by their checksum.
    fn intact_section(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        let header = read_exact_at(&*self.file, SECTION_HEADER, self.at).ok()?;
        let len = u64::from(u32_at(&header, 8)) + u64::from(u32_at(&header, 12));
        self.at += SECTION_HEADER as u64;
        // Before anything is reserved for it.
        if len > self.len.checked_sub(self.at)? {
            return None;
        }
        let entries = read_exact_at(&*self.file, len as usize, self.at).ok()?;
        self.at += len;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&header[..16]), &entries);
        (crc == u32_at(&header, 16)).then_some((header, entries))
    }
}

impl Section {
    /// Number of small blobs in it.
    pub(crate) fn small_len(&self) -> usize {
        self.small.len() / self.entry(SMALL)
    }

    /// Bytes of an entry that takes so many with a retention pass.
    fn entry(&self, bytes: usize) -> usize {
        entry_bytes(bytes, self.has_passes)
    }

    pub(crate) fn small(&self) -> impl Iterator<Item = SmallEntry> {
        self.small.chunks_exact(self.entry(SMALL)).map(|entry| {
            let mut hash = [0; 32];
            hash.copy_from_slice(&entry[..32]);
            SmallEntry {
                hash,
                size_and_kind: u32_at(entry, 32),
                namespace: u32_at(entry, 36),
                location: Location {
                    segment: u32_at(entry, 40),
                    offset: u32_at(entry, 44),
                },
                retention: retention_at(entry, 48),
            }
        })
    }

    pub(crate) fn large(&self) -> impl Iterator<Item = LargeEntry> {
        self.large.chunks_exact(self.entry(LARGE)).map(|entry| {
            let mut hash = [0; 32];
            hash.copy_from_slice(&entry[..32]);
            let size_and_kind = u64_at(entry, 32);
            LargeEntry {
                digest: Digest {
                    hash,
                    size: size_and_kind & LARGE_SIZE,
                    space: space_of((size_and_kind >> 56) as u32, u32_at(entry, 40)),
                },
                retention: retention_at(entry, 44),
            }
        })
    }
}

fn entry_bytes(with_pass: usize, has_passes: bool) -> usize {
    match has_passes {
        true => with_pass,
        false => with_pass - PASS,
    }
}

/// Reads the end of an entry.
fn retention_at(entry: &[u8], at: usize) -> AtomicRetention {
    AtomicRetention::new(Retention {
        access: u32_at(entry, at),
        lease_end: u32_at(entry, at + 4),
        pass: match entry.len() {
            len if len > at + 8 => u32_at(entry, at + 8),
            _ => 0,
        },
    })
}

/// End of a blob's record in its segment.
pub(crate) fn end_of(entry: &SmallEntry) -> u64 {
    u64::from(entry.location.offset) * ALIGN + record_len(entry.size())
}

impl Head {
    fn encode(&self) -> [u8; HEADER] {
        let mut out = [0; HEADER];
        out[..4].copy_from_slice(&MAGIC.to_le_bytes());
        let version = match self.has_passes {
            true => VERSION,
            false => WITHOUT_PASSES,
        };
        out[4..8].copy_from_slice(&version.to_le_bytes());
        out[8..16].copy_from_slice(&self.number.to_le_bytes());
        out[16..20].copy_from_slice(&self.time.to_le_bytes());
        out[20..24].copy_from_slice(&self.position.segment.to_le_bytes());
        out[24..28].copy_from_slice(&self.position.offset.to_le_bytes());
        out[28..32].copy_from_slice(&self.lease_floor.to_le_bytes());
        out[32..36].copy_from_slice(&self.sections.to_le_bytes());
        let crc = crc32c::crc32c(&out[..36]);
        out[36..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    fn parse(bytes: &[u8]) -> Result<Option<Self>, UnknownFormat> {
        if u32_at(bytes, 0) != MAGIC || u32_at(bytes, 36) != crc32c::crc32c(&bytes[..36]) {
            return Ok(None);
        }
        let has_passes = match u32_at(bytes, 4) {
            VERSION => true,
            WITHOUT_PASSES => false,
            unknown => return Err(UnknownFormat::Version(unknown)),
        };
        Ok(Some(Self {
            has_passes,
            number: u64_at(bytes, 8),
            time: u32_at(bytes, 16),
            position: Location {
                segment: u32_at(bytes, 20),
                offset: u32_at(bytes, 24),
            },
            lease_floor: u32_at(bytes, 28),
            sections: u32_at(bytes, 32),
        }))
    }
}

fn encode_section(number: usize, shard: &Shard, head: &Head) -> Vec<u8> {
    let mut out = vec![0; SECTION_HEADER];
    out.reserve(shard.small.len() * SMALL + shard.large.len() * LARGE);
    let numbers = |retention: &AtomicRetention| {
        let Retention {
            access,
            lease_end,
            pass,
        } = retention.load();
        let pass = head.has_passes.then_some(pass);
        [access, lease_end].into_iter().chain(pass)
    };
    let covered = |entry: &&SmallEntry| entry.location < head.position;
    for entry in shard.small.iter().filter(covered) {
        out.extend_from_slice(&entry.hash);
        for number in [
            entry.size_and_kind,
            entry.namespace,
            entry.location.segment,
            entry.location.offset,
        ]
        .into_iter()
        .chain(numbers(&entry.retention))
        {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }
    let small = (out.len() - SECTION_HEADER) as u32;
    for entry in &shard.large {
        out.extend_from_slice(&entry.digest.hash);
        let kind = u64::from(number_of(entry.digest.space)) << 56;
        let size_and_kind = entry.digest.size & LARGE_SIZE | kind;
        out.extend_from_slice(&size_and_kind.to_le_bytes());
        let namespace = [entry.digest.space.namespace];
        for number in namespace.into_iter().chain(numbers(&entry.retention)) {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }
    let large = (shard.large.len() * entry_bytes(LARGE, head.has_passes)) as u32;
    out[..6].copy_from_slice(&Keyspace::SHARED.pack());
    out[6..8].copy_from_slice(&(number as u16).to_le_bytes());
    out[8..12].copy_from_slice(&small.to_le_bytes());
    out[12..16].copy_from_slice(&large.to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&out[..16]), &out[SECTION_HEADER..]);
    out[16..20].copy_from_slice(&crc.to_le_bytes());
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_stay_as_they_are_and_those_of_another_version_are_refused() {
        let position = Location {
            segment: 3,
            offset: 4,
        };
        let mut head = Head {
            has_passes: false,
            number: 1,
            time: 2,
            position,
            lease_floor: 5,
            sections: 6,
        };
        let mut bytes = head.encode();
        let numbers = [5, 1, 0, 2, 3, 4, 5, 6].map(u32::to_le_bytes);
        assert_eq!(bytes[..36], [b"WrIx", numbers.as_flattened()].concat());
        assert_eq!(Head::parse(&bytes), Ok(Some(head)));
        let with_passes = Head {
            has_passes: true,
            ..head
        };
        assert_eq!(with_passes.encode()[4], 6);
        assert_eq!(Head::parse(&with_passes.encode()), Ok(Some(with_passes)));
        bytes[4] = 7;
        assert_eq!(Head::parse(&bytes), Ok(None), "damaged");
        let crc = crc32c::crc32c(&bytes[..36]);
        bytes[36..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(Head::parse(&bytes), Err(UnknownFormat::Version(7)));

        let index = Index::new();
        let digest = |size| Digest {
            hash: [0xab; 32],
            size,
            space: Keyspace::of_namespace(6),
        };
        let retention = Retention {
            access: 7,
            lease_end: 8,
            pass: 9,
        };
        head.position.offset -= 1;
        index.put_small(digest(9), head.position, retention);
        index.put_large(digest(10), retention);
        let number = super::super::shard_of(&[0xab; 32]);
        head.position = position;
        let section = encode_section(number, &index.read(number), &head);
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
        head.has_passes = true;
        let section = encode_section(number, &index.read(number), &head);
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
    }

    #[test]
    fn nobody_waits_for_the_disk_with_a_shard() {
        let index = Index::new();
        for number in 0..1_000u32 {
            let digest = Digest::of(&number.to_le_bytes());
            index.put_large(digest, Retention::default());
        }
        let mut bytes = 0;
        let head = Head {
            has_passes: true,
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
        assert_eq!(bytes, SHARDS * SECTION_HEADER + 1_000 * LARGE);
    }
}
