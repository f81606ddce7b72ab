//! Checkpoint format: a snapshot of the index, so that startup need not read every segment.
//!
//! ```text
//! header: magic u32, version u32, number u64, store time u32, position
//!         (segment u32, offset u32), lease floor u32, number of sections u32,
//!         CRC-32C of those u32
//! section, for each shard: packed keyspace [6] without its namespace, shard u16, bytes of
//!         small and of large entries u32 each, CRC-32C of those and what follows u32
//!         small: hash [32] size u24 kind u8 namespace u32 segment u32 offset u32 access u32
//!                lease u32 retention pass u32 stored length / 8 u24 encoding u8
//!         large: hash [32] size u56 kind u8 namespace u32 access u32 lease u32 retention pass u32
//!                stored length u56 encoding u8
//! ```
//!
//! Version 6 has no stored lengths and encodings, and version 5 no retention passes either. The
//! oldest version that can describe the index is written, so that earlier releases read it.
//!
//! A checkpoint lists the small blobs that lie before its position. Later records are found by a
//! scan. It can be rebuilt from the segments and files, except for the last uses and leases of
//! blobs. A damaged checkpoint is ignored, and one of an unknown version is rejected. Sections for
//! other kinds of blobs may have different entries.
//!
//! Leases that are extended later are in a journal of their own: see `leases`.
//!
//! A large store writes an increment when it is closed, which spares the next start that scan. It
//! has the same format and the next number. It lists the small blobs from the checkpoint's position
//! on, all large blobs, and one blob of each older segment, so that a missing segment is noticed.

use std::{io, path::Path, sync::mpsc, thread};

use weir_core::{
    Digest, Keyspace,
    disk::{Disk, DiskFile, read_exact_at},
};

use super::{
    Extent, FileExtent, Location, SmallKey,
    key::{number_of, space_of},
    u32_at, u64_at,
};
use crate::{error::UnknownFormat, lease_state::LeaseState};

pub(crate) const PATH: &str = "index.checkpoint";
pub(crate) const INCREMENT_PATH: &str = "index.increment";

/// The number of index shards, and of sections in a checkpoint. It is large enough that two threads
/// seldom need the same shard. Each shard holds the blobs of 256 consecutive slots.
pub(crate) const SHARDS: usize = 64;

const MAGIC: u32 = u32::from_le_bytes(*b"WrIx");
const HEADER: usize = 40;
const SECTION_HEADER: usize = 20;
/// The bit mask for the size of a large blob. The bits above it hold the keyspace number.
const LARGE_SIZE: u64 = (1 << 56) - 1;
/// The size in bytes of the longest entry in any version.
const ENTRY_MAX: usize = 64;
/// The number of bytes after a section that the disk reads while the section is being checked.
const READ_AHEAD_BYTES: u64 = 4 << 20;

/// The format version of a checkpoint. Version 2 assigned shards by the first bits of the hash,
/// version 3 made checkpoint numbers ascending, and version 4 added the keyspace to each section.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Version {
    /// Entries include the blob's namespace.
    Namespaces = 5,
    /// Entries also include the retention pass that marked the blob.
    Passes = 6,
    /// Entries also include the blob's stored length and encoding.
    Encodings = 7,
}

impl Version {
    /// Returns the size in bytes of a small blob's entry.
    fn small(self) -> usize {
        match self {
            Self::Namespaces => 56,
            Self::Passes => 60,
            Self::Encodings => ENTRY_MAX,
        }
    }

    /// Returns the size in bytes of a large blob's entry.
    fn large(self) -> usize {
        match self {
            Self::Namespaces => 52,
            Self::Passes => 56,
            Self::Encodings => ENTRY_MAX,
        }
    }
}

/// The header of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) version: Version,
    /// The checkpoint's sequence number, which is higher than that of every earlier checkpoint.
    pub(crate) number: u64,
    /// The store time at which the checkpoint was written.
    pub(crate) time: u32,
    /// The checkpoint covers all records before this location.
    pub(crate) position: Location,
    pub(crate) lease_floor: u32,
    pub(crate) sections: u32,
}

/// The checkpoint entries of one index shard.
pub(crate) struct Section {
    pub(crate) shard: usize,
    version: Version,
    small: Vec<u8>,
    large: Vec<u8>,
}

/// Encodes one section of a checkpoint. All small blobs must be added before the first large one.
pub(crate) struct SectionWriter {
    version: Version,
    bytes: Vec<u8>,
    /// The offset in `bytes` at which the small blobs' entries end.
    small_end: usize,
}

/// Returns an upper bound on the size of a checkpoint that lists `blobs` blobs.
pub(crate) fn max_len(blobs: u64) -> u64 {
    (HEADER + SHARDS * SECTION_HEADER) as u64 + blobs * ENTRY_MAX as u64
}

/// Reads a checkpoint with an intact header, one section at a time.
pub(crate) struct Reader {
    file: std::sync::Arc<dyn DiskFile>,
    pub(crate) head: Head,
    at: u64,
    len: u64,
}

impl Reader {
    /// Opens the checkpoint. Returns `None` if there is none or its header is damaged.
    pub(crate) fn open(disk: &dyn Disk) -> io::Result<Option<Self>> {
        Self::open_at(disk, PATH)
    }

    /// Like [`Self::open`], for any file in this format.
    pub(crate) fn open_at(disk: &dyn Disk, path: &str) -> io::Result<Option<Self>> {
        let file = match disk.open(Path::new(path)) {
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

    /// Calls `visit` with each section, while another thread reads the next. Returns `false` at the
    /// first damaged section.
    pub(crate) fn visit(&mut self, mut visit: impl FnMut(Section)) -> Result<bool, UnknownFormat> {
        let (sender, sections) = mpsc::sync_channel(0);
        thread::scope(|scope| {
            scope.spawn(move || {
                (0..self.head.sections).all(|_| sender.send(self.section()).is_ok())
            });
            for section in sections {
                match section? {
                    Some(section) => visit(section),
                    None => return Ok(false),
                }
            }
            Ok(true)
        })
    }

    /// Reads the next section. Returns `None` if it is damaged.
    fn section(&mut self) -> Result<Option<Section>, UnknownFormat> {
        let Some((header, mut small)) = self.intact_section() else {
            return Ok(None);
        };
        Keyspace::unpack_at(&header, 0)?;
        let large = small.split_off(u32_at(&header, 8) as usize);
        let shard = usize::from(u16::from_le_bytes([header[6], header[7]]));
        let section = Section {
            shard,
            version: self.head.version,
            small,
            large,
        };
        let fits = shard < SHARDS
            && section.small.len().is_multiple_of(section.version.small())
            && section.large.len().is_multiple_of(section.version.large());
        Ok(fits.then_some(section))
    }

    /// Reads the header and the entries of the next section. Returns `None` unless their checksum
    /// matches.
    fn intact_section(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        let header = read_exact_at(&*self.file, SECTION_HEADER, self.at).ok()?;
        let len = u64::from(u32_at(&header, 8)) + u64::from(u32_at(&header, 12));
        self.at += SECTION_HEADER as u64;
        // Check the length before allocating a buffer of that size.
        if len > self.len.checked_sub(self.at)? {
            return None;
        }
        self.file.prefetch(self.at, len + READ_AHEAD_BYTES);
        let entries = read_exact_at(&*self.file, len as usize, self.at).ok()?;
        self.at += len;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&header[..16]), &entries);
        (crc == u32_at(&header, 16)).then_some((header, entries))
    }
}

impl Section {
    /// Returns the number of small blobs in the section.
    pub(crate) fn small_len(&self) -> usize {
        self.small.len() / self.version.small()
    }

    pub(crate) fn small(&self) -> impl Iterator<Item = (SmallKey, Extent, LeaseState)> {
        self.small
            .chunks_exact(self.version.small())
            .filter_map(|entry| {
                let mut hash = [0; 32];
                hash.copy_from_slice(&entry[..32]);
                let key = SmallKey {
                    hash,
                    size_and_kind: u32_at(entry, 32),
                    namespace: u32_at(entry, 36),
                };
                let location = Location {
                    segment: u32_at(entry, 40),
                    offset: u32_at(entry, 44),
                };
                let extent = match self.version {
                    Version::Encodings => Extent::unpack(location, u32_at(entry, 60))?,
                    _ => Extent::plain(location, key.size()),
                };
                Some((key, extent, lease_state_at(entry, 48)))
            })
    }

    pub(crate) fn large(&self) -> impl Iterator<Item = (Digest, FileExtent, LeaseState)> {
        self.large
            .chunks_exact(self.version.large())
            .filter_map(|entry| {
                let mut hash = [0; 32];
                hash.copy_from_slice(&entry[..32]);
                let size_and_kind = u64_at(entry, 32);
                let digest = Digest {
                    hash,
                    size: size_and_kind & LARGE_SIZE,
                    space: space_of((size_and_kind >> 56) as u32, u32_at(entry, 40)),
                };
                let extent = match self.version {
                    Version::Encodings => FileExtent::unpack(u64_at(entry, 56))?,
                    _ => FileExtent::plain(digest.size)?,
                };
                Some((digest, extent, lease_state_at(entry, 44)))
            })
    }
}

/// Decodes the last use, lease and retention pass of an entry.
fn lease_state_at(entry: &[u8], at: usize) -> LeaseState {
    LeaseState {
        access: u32_at(entry, at),
        lease_end: u32_at(entry, at + 4),
        pass: match entry.len() {
            len if len > at + 8 => u32_at(entry, at + 8),
            _ => 0,
        },
    }
}

impl Head {
    pub(crate) fn encode(&self) -> [u8; HEADER] {
        let mut out = [0; HEADER];
        out[..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[4..8].copy_from_slice(&(self.version as u32).to_le_bytes());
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
        let version = match u32_at(bytes, 4) {
            5 => Version::Namespaces,
            6 => Version::Passes,
            7 => Version::Encodings,
            unknown => return Err(UnknownFormat::Version(unknown)),
        };
        Ok(Some(Self {
            version,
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

impl SectionWriter {
    /// Starts a section with capacity for the given numbers of small and large entries.
    pub(crate) fn new(head: &Head, small: usize, large: usize) -> Self {
        let mut bytes = vec![0; SECTION_HEADER];
        bytes.reserve((small + large) * ENTRY_MAX);
        Self {
            version: head.version,
            bytes,
            small_end: SECTION_HEADER,
        }
    }

    pub(crate) fn add_small(&mut self, key: &SmallKey, extent: Extent, lease_state: LeaseState) {
        debug_assert_eq!(self.bytes.len(), self.small_end);
        let Location { segment, offset } = extent.location;
        self.bytes.extend_from_slice(&key.hash);
        self.end_entry(
            [key.size_and_kind, key.namespace, segment, offset],
            lease_state,
        );
        if self.version == Version::Encodings {
            self.bytes.extend_from_slice(&extent.pack().to_le_bytes());
        }
        self.small_end = self.bytes.len();
    }

    pub(crate) fn add_large(
        &mut self,
        digest: &Digest,
        extent: FileExtent,
        lease_state: LeaseState,
    ) {
        let kind = u64::from(number_of(digest.space)) << 56;
        let size_and_kind = digest.size & LARGE_SIZE | kind;
        self.bytes.extend_from_slice(&digest.hash);
        self.bytes.extend_from_slice(&size_and_kind.to_le_bytes());
        self.end_entry([digest.space.namespace], lease_state);
        if self.version == Version::Encodings {
            self.bytes.extend_from_slice(&extent.pack().to_le_bytes());
        }
    }

    fn end_entry<const N: usize>(&mut self, numbers: [u32; N], lease_state: LeaseState) {
        let pass = (self.version >= Version::Passes).then_some(lease_state.pass);
        let lease = [lease_state.access, lease_state.lease_end];
        for number in numbers.into_iter().chain(lease).chain(pass) {
            self.bytes.extend_from_slice(&number.to_le_bytes());
        }
    }

    pub(crate) fn finish(self, shard: usize) -> Vec<u8> {
        let mut out = self.bytes;
        let small = (self.small_end - SECTION_HEADER) as u32;
        let large = (out.len() - self.small_end) as u32;
        out[..6].copy_from_slice(&Keyspace::SHARED.pack());
        out[6..8].copy_from_slice(&(shard as u16).to_le_bytes());
        out[8..12].copy_from_slice(&small.to_le_bytes());
        out[12..16].copy_from_slice(&large.to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&out[..16]), &out[SECTION_HEADER..]);
        out[16..20].copy_from_slice(&crc.to_le_bytes());
        out
    }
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
        let head = Head {
            version: Version::Namespaces,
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
        for (version, number) in [(Version::Passes, 6), (Version::Encodings, 7)] {
            let newer = Head { version, ..head };
            assert_eq!(newer.encode()[4], number);
            assert_eq!(Head::parse(&newer.encode()), Ok(Some(newer)));
        }
        bytes[4] = 8;
        assert_eq!(Head::parse(&bytes), Ok(None), "damaged");
        let crc = crc32c::crc32c(&bytes[..36]);
        bytes[36..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(Head::parse(&bytes), Err(UnknownFormat::Version(8)));
    }
}
