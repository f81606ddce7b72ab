//! Self-describing blobs, whose header identifies the write that created them.
//!
//! ```text
//!  "weir-load/1 " seed key value length "\n"     64 bytes of text
//!  pages of 4,096 bytes, each with its number    derived from the header
//! ```
//!
//! A reader can tell from the bytes alone which write they came from and whether they are intact,
//! without a table of writes. Any range can be generated without the bytes before it. A blob that
//! is shorter than a header has none, and is just the start of a page.
//!
//! One blob in four repeats each page four times, so it compresses; the others do not, so they can
//! fill a store. Blobs over 1 MiB come in four families, whose members differ only in their length,
//! their header and one more page, so they share most of their chunks.

use std::{ops::Range, sync::LazyLock};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sha2::{Digest as _, Sha256};
use weir_proto::reapi;

use crate::harness::random;

/// Size of a header.
pub(crate) const HEADER_BYTES: usize = 64;

const MAGIC: &str = "weir-load/1";
const PAGE_BYTES: usize = 4_096;

/// Larger blobs are near-duplicates of each other.
const FAMILY_ABOVE_BYTES: u64 = 1 << 20;
const FAMILIES: u32 = 4;

/// Pages are cut from this much random data, which is more than a compressor sees at a time.
const POOL_BYTES: u64 = 1 << 20;
static POOL: LazyLock<Vec<u8>> =
    LazyLock::new(|| random::bytes(0, POOL_BYTES as usize + PAGE_BYTES));

/// Size of the record that lists the chunks of a blob.
const CHUNK_LIST_BYTES: u64 = 104;

/// A blob's digest, in 40 bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Digest {
    pub hash: [u8; 32],
    pub size: u64,
}

impl Digest {
    #[must_use]
    pub fn of(bytes: &[u8]) -> Digest {
        Digest {
            hash: Sha256::digest(bytes).into(),
            size: bytes.len() as u64,
        }
    }

    /// Converts a digest from a message. Returns `None` if it is malformed.
    #[must_use]
    pub fn from_wire(digest: &reapi::Digest) -> Option<Digest> {
        Digest::parse(&digest.hash, u64::try_from(digest.size_bytes).ok()?)
    }

    /// Parses a hash of 64 hexadecimal digits.
    #[must_use]
    pub fn parse(hex: &str, size: u64) -> Option<Digest> {
        let mut hash = [0; 32];
        if hex.len() != 64 || !hex.is_ascii() {
            return None;
        }
        for (index, byte) in hash.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&hex[2 * index..2 * index + 2], 16).ok()?;
        }
        Some(Digest { hash, size })
    }

    /// Returns the key of the record that a node holds in place of this blob, if the blob is stored
    /// as chunks.
    #[must_use]
    pub(crate) fn chunk_list(&self) -> Digest {
        Digest {
            size: CHUNK_LIST_BYTES,
            ..*self
        }
    }

    #[must_use]
    pub fn hex(&self) -> String {
        let digits = self.hash.iter().flat_map(|byte| [byte >> 4, byte & 15]);
        digits
            .map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)]))
            .collect()
    }

    #[must_use]
    pub fn to_wire(&self) -> reapi::Digest {
        reapi::Digest {
            hash: self.hex(),
            size_bytes: self.size as i64,
        }
    }
}

impl std::fmt::Display for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.hex(), self.size)
    }
}

/// Identity of a generated blob, which determines its bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Content {
    /// Seed of the workload.
    pub seed: u64,
    pub key: u32,
    /// Value of the write, as in the history.
    pub value: u64,
    /// Size of the blob in bytes.
    pub length: u64,
}

impl Content {
    /// Returns the header with which the blob starts.
    #[must_use]
    pub fn header(&self) -> [u8; HEADER_BYTES] {
        let text = format!(
            "{MAGIC} {:016x} {:08x} {:016x} {:08x}",
            self.seed, self.key, self.value, self.length
        );
        let mut header = [b' '; HEADER_BYTES];
        header[HEADER_BYTES - 1] = b'\n';
        let count = text.len().min(HEADER_BYTES - 1);
        header[..count].copy_from_slice(&text.as_bytes()[..count]);
        header
    }

    /// Parses the header of a blob. Returns `None` if it has none.
    #[must_use]
    pub(crate) fn read_header(bytes: &[u8]) -> Option<Content> {
        let text = std::str::from_utf8(bytes.get(..HEADER_BYTES)?).ok()?;
        let mut words = text.split_whitespace();
        if words.next() != Some(MAGIC) {
            return None;
        }
        let mut number = || u64::from_str_radix(words.next()?, 16).ok();
        Some(Content {
            seed: number()?,
            key: u32::try_from(number()?).ok()?,
            value: number()?,
            length: number()?,
        })
    }

    /// Generates the whole blob.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        self.part(0..self.length)
    }

    /// Generates a range of the blob, truncated at the blob's end.
    #[must_use]
    pub fn part(&self, range: Range<u64>) -> Vec<u8> {
        let own = self.fields_hash();
        let body = if self.length > FAMILY_ABOVE_BYTES {
            self.seed ^ u64::from(self.key % FAMILIES)
        } else {
            own
        };
        let repeats = if body.is_multiple_of(4) { 4 } else { 1 };
        let edited = own % self.length.div_ceil(PAGE_BYTES as u64).max(1);
        let end = range.end.min(self.length);
        let mut part = Vec::with_capacity(end.saturating_sub(range.start) as usize);
        let mut at = range.start;
        while at < end {
            let number = at / PAGE_BYTES as u64;
            let from = (at % PAGE_BYTES as u64) as usize;
            let count = (PAGE_BYTES - from).min((end - at) as usize);
            let start = (body % POOL_BYTES + number / repeats * PAGE_BYTES as u64) % POOL_BYTES;
            let mut page = POOL[start as usize..][..PAGE_BYTES].to_vec();
            let stamp = if number == edited { own } else { body };
            page[..8].copy_from_slice(&(number ^ stamp).to_le_bytes());
            if number == 0 && self.length >= HEADER_BYTES as u64 {
                page[..HEADER_BYTES].copy_from_slice(&self.header());
            }
            part.extend_from_slice(&page[from..from + count]);
            at += count as u64;
        }
        part
    }

    /// Returns the digest of the whole blob.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::of(&self.bytes())
    }

    /// Returns a hash of all fields.
    fn fields_hash(&self) -> u64 {
        let words = [u64::from(self.key), self.value, self.length];
        words.iter().fold(self.seed, |fields_hash, word| {
            SmallRng::seed_from_u64(fields_hash ^ word.rotate_left(17)).random()
        })
    }
}
