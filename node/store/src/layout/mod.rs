//! On-disk layout of blobs: every header, trailer and table, and every stored length.
//!
//! ```text
//! segment      header │ record │ record │ … │ table of contents
//! file         bytes or frames of one large blob │ trailer
//! checkpoint   header │ one section of entries for each shard of the index
//! ```
//!
//! A digest does not determine how much space a stored blob takes. Other modules get an [`Extent`]
//! or a [`FileExtent`] from here when a blob is written, scanned or loaded from a checkpoint, store
//! it in the index, and pass it back to read the blob. They compute a length from the size only for
//! a blob that is not stored yet, with [`upload_len`].

pub(crate) mod checkpoint;
pub(crate) mod checksums;
pub(crate) mod contents;
mod extent;
pub(crate) mod frames;
mod key;
pub(crate) mod record;
pub(crate) mod scan;
pub(crate) mod segment;
pub(crate) mod trailer;

use weir_core::blob::SMALL_BLOB_BYTES;

pub(crate) use self::{
    extent::{Encoding, Extent, FileExtent, Footprint, Location},
    frames::Body,
    key::{Prefix, SmallKey, prefix_of},
};

/// Records start at multiples of this many bytes.
const ALIGN: u64 = 8;

/// Returns the disk space that a new blob of `size` bytes needs, or `u64::MAX` if no file can hold
/// it.
pub(crate) fn upload_len(size: u64) -> u64 {
    if size <= SMALL_BLOB_BYTES {
        record::record_len(size as u32)
    } else {
        trailer::file_len(size).unwrap_or(u64::MAX)
    }
}

/// Reads the little-endian `u32` at offset `at`.
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

/// Reads the little-endian `u64` at offset `at`.
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}
