//! The blob store of format 1. Numbers are little-endian, checksums CRC-32C.
//!
//! ```text
//! segments/N           16 bytes of header, then records at multiples of 8
//!   record             "WrRc", 1 u8, 1 u8, 0 u16, 0 u32, store time u32, size u32, checksum of
//!                      the header, hash [32], checksum of each 64 KiB, zeros to 8; the bytes
//! files/XX/HASH-SIZE   the bytes, then a trailer
//! index.checkpoint     "WrIx", 2 u32, id u64, store time u32, 12 bytes, checksum; then sections
//!   section            small u32, large u32, checksum; entries of 52 and of 48 bytes, which begin
//!                      with the hash and end with last use u32 and end of the lease u32
//! ```
//!
//! Blobs are found without the checkpoint, which may be missing or outdated, and are verified by
//! their hash. The checkpoint only supplies their time of last use.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, BufReader, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use weir_core::{Digest, blob::Verified};

use super::{list, u32_at, values};
use crate::data_dir::BLOBS;

const SEGMENT_HEADER: u64 = 16;
const ALIGN: usize = 8;
/// The first bytes of every record: magic, version, digest function and namespace.
const RECORD_PREFIX: &[u8; 12] = b"WrRc\x01\x01\0\0\0\0\0\0";
const RECORD_FIXED: usize = 56;
const SMALL_BLOB_BYTES: usize = 1 << 20;
const MAX_RECORD_BYTES: usize = header_len(SMALL_BLOB_BYTES) + SMALL_BLOB_BYTES;
/// Number of bytes of a segment that are read at a time.
const WINDOW: usize = 8 << 20;

const CHECKPOINT_PREFIX: &[u8; 8] = b"WrIx\x02\0\0\0";
/// Mask for a last-use time, whose top bit is a flag.
const TIME_MASK: u32 = u32::MAX >> 1;

/// The contents of a format 1 `blobs/` directory.
pub(crate) struct Store {
    /// Paths of the segment files, oldest first.
    pub segments: Vec<PathBuf>,
    /// The large blobs and their files. Each file starts with the blob's bytes.
    pub files: Vec<(Digest, PathBuf)>,
    /// Total size of all segments and files.
    pub bytes: u64,
    /// Seconds since each blob was last used, keyed by the first eight bytes of its hash.
    idle: HashMap<[u8; 8], u32>,
}

impl Store {
    pub(crate) fn open(data: &Path) -> io::Result<Self> {
        let dir = data.join(BLOBS);
        let segments = list(&dir.join("segments"))?;
        let mut files = Vec::new();
        for directory in list(&dir.join("files"))?
            .iter()
            .filter(|path| path.is_dir())
        {
            let named = |path: PathBuf| Some((digest_of(&path)?, path));
            files.extend(list(directory)?.into_iter().filter_map(named));
        }
        let mut bytes = 0;
        for path in segments.iter().chain(files.iter().map(|(_, path)| path)) {
            bytes += fs::metadata(path)?.len();
        }
        let mut idle = HashMap::new();
        if let Err(error) = read_checkpoint(&dir.join("index.checkpoint"), &mut idle)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot read the old index; some blobs are treated as recently used");
        }
        Ok(Self {
            segments,
            files,
            bytes,
            idle,
        })
    }

    /// Returns the number of blobs in the checkpoint.
    pub(crate) fn indexed_blobs(&self) -> u64 {
        self.idle.len() as u64
    }

    /// Returns the seconds since a blob was last used, or 0 if it is newer than the checkpoint.
    pub(crate) fn idle_seconds(&self, digest: &Digest) -> u32 {
        let key = digest.hash.first_chunk::<8>();
        key.and_then(|key| self.idle.get(key))
            .map_or(0, |idle| *idle)
    }
}

fn digest_of(file: &Path) -> Option<Digest> {
    let (hash, size) = file.file_name()?.to_str()?.split_once('-')?;
    Digest::parse(hash, size.parse().ok()?).ok()
}

fn read_checkpoint(path: &Path, idle: &mut HashMap<[u8; 8], u32>) -> io::Result<()> {
    let damaged = || super::damaged("it is damaged");
    let file = File::open(path)?;
    let mut header = [0; 36];
    let mut left = file.metadata()?.len().saturating_sub(header.len() as u64);
    let mut file = BufReader::new(file);
    file.read_exact(&mut header)?;
    if !header.starts_with(CHECKPOINT_PREFIX)
        || crc32c::crc32c(&header[..32]) != u32_at(&header, 32)
    {
        return Err(damaged());
    }
    let now = u32_at(&header, 16);
    while left > 0 {
        let mut counts = [0; 12];
        file.read_exact(&mut counts)?;
        let small_bytes = u64::from(u32_at(&counts, 0)) * 52;
        let len = small_bytes + u64::from(u32_at(&counts, 4)) * 48;
        left = left.checked_sub(12 + len).ok_or_else(damaged)?;
        let mut entries = vec![0; len as usize];
        file.read_exact(&mut entries)?;
        if crc32c::crc32c_append(crc32c::crc32c(&counts[..8]), &entries) != u32_at(&counts, 8) {
            return Err(damaged());
        }
        let (small, large) = entries.split_at(small_bytes as usize);
        for entry in small.chunks(52).chain(large.chunks(48)) {
            let last_use = u32_at(entry, entry.len() - 8) & TIME_MASK;
            let key = entry.first_chunk::<8>();
            idle.extend(key.map(|key| (*key, now.saturating_sub(last_use))));
        }
    }
    Ok(())
}

/// A reader for the records of one segment. Damage loses only the affected records.
pub(crate) struct Segment {
    file: File,
    /// Offset of the next read, or `None` at the end of the file.
    offset: Option<u64>,
}

/// The records read from one window of a segment.
#[derive(Default)]
pub(crate) struct Records {
    pub intact: Vec<Verified>,
    /// Number of records whose bytes do not match their hash.
    pub damaged: u64,
    /// Number of bytes of the segment that were consumed.
    pub bytes: u64,
}

impl Segment {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            file: File::open(path)?,
            offset: Some(SEGMENT_HEADER),
        })
    }

    /// Reads the next window of records. Returns `None` at the end of the file.
    pub(crate) fn read(&mut self) -> io::Result<Option<Records>> {
        let Some(offset) = self.offset else {
            return Ok(None);
        };
        let mut window = Vec::with_capacity(WINDOW);
        self.file.seek(SeekFrom::Start(offset))?;
        (&self.file).take(WINDOW as u64).read_to_end(&mut window)?;
        let is_last = window.len() < WINDOW;
        // A record that begins later may end beyond the window.
        let end = window.len() - if is_last { 0 } else { MAX_RECORD_BYTES };
        let window = Bytes::from(window);
        let mut records = Records::default();
        let mut at = 0;
        while at < end {
            let Some((digest, start)) = header(&window[at..]) else {
                at += ALIGN;
                continue;
            };
            let body = at + start..at + start + digest.size as usize;
            let bytes = (body.end <= window.len()).then(|| window.slice(body.clone()));
            match bytes.and_then(|bytes| Verified::check(digest, bytes).ok()) {
                Some(blob) => {
                    records.intact.push(blob);
                    at = body.end.next_multiple_of(ALIGN);
                }
                // Do not skip the record's length: this header may be content inside another blob,
                // and skipping could miss real records.
                None => {
                    records.damaged += 1;
                    at += ALIGN;
                }
            }
        }
        records.bytes = at as u64;
        self.offset = (!is_last).then_some(offset + records.bytes);
        Ok(Some(records))
    }
}

const fn header_len(size: usize) -> usize {
    RECORD_FIXED + (size.div_ceil(64 << 10) * 4).next_multiple_of(ALIGN)
}

/// Returns the digest and header length of the record at the start of `bytes`, if its header is
/// intact.
fn header(bytes: &[u8]) -> Option<(Digest, usize)> {
    if bytes.len() < RECORD_FIXED || !bytes.starts_with(RECORD_PREFIX) {
        return None;
    }
    let size = u32_at(bytes, 16) as usize;
    if !(1..=SMALL_BLOB_BYTES).contains(&size) {
        return None;
    }
    let header = bytes.get(..header_len(size))?;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[..20]), &header[24..]);
    let digest = values::Digest(*header[24..].first_chunk()?, size as u64);
    (crc == u32_at(header, 20)).then(|| (digest.into(), header.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(body: &[u8]) -> Vec<u8> {
        let mut record = vec![0; header_len(body.len())];
        record[..12].copy_from_slice(RECORD_PREFIX);
        record[16..20].copy_from_slice(&(body.len() as u32).to_le_bytes());
        record[24..56].copy_from_slice(&Digest::of(body).hash);
        let crc = crc32c::crc32c_append(crc32c::crc32c(&record[..20]), &record[24..]);
        record[20..24].copy_from_slice(&crc.to_le_bytes());
        record.extend(body);
        record.resize(record.len().next_multiple_of(ALIGN), 0);
        record
    }

    /// The segments in the test fixtures are shorter than one window, so they do not cover this.
    #[test]
    fn records_are_found_across_windows_and_before_a_torn_end() {
        let body = |number: usize| vec![number as u8; SMALL_BLOB_BYTES - number * 1_001];
        let bodies: Vec<_> = (0..20).map(body).collect();
        let mut bytes = vec![0; SEGMENT_HEADER as usize];
        for body in &bodies {
            bytes.extend(record(body));
        }
        bytes.extend(&record(&body(20))[..1_003]);
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, bytes).unwrap();

        let mut segment = Segment::open(file.path()).unwrap();
        let mut found = Vec::new();
        let mut damaged = 0;
        while let Some(records) = segment.read().unwrap() {
            found.extend(records.intact.into_iter().map(Verified::into_bytes));
            damaged += records.damaged;
        }
        assert!(found == bodies);
        assert_eq!(damaged, 1);
    }
}
