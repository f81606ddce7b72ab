//! Extents: where a blob is stored, how much space it takes, and how it is encoded.

use std::ops::Range;

use super::{ALIGN, record::record_len, trailer::file_len};

/// How the stored bytes represent a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Encoding {
    /// The blob's own bytes. Every upload is written this way.
    Plain,
}

/// Start of a record in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Location {
    pub(crate) segment: u32,
    /// Offset in the file, in units of 8 bytes.
    pub(crate) offset: u32,
}

/// The record of a small blob. Packed into 12 bytes, because the index holds millions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) location: Location,
    /// Stored length in units of 8 bytes, little-endian: up to 128 MiB.
    units: [u8; 3],
    pub(super) encoding: Encoding,
}

/// The file of a large blob. The digest gives its name. Packed into 12 bytes, like [`Extent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C, packed(4))]
pub(crate) struct FileExtent {
    stored_len: u64,
    pub(super) encoding: Encoding,
}

impl Location {
    pub(crate) fn at(segment: u32, byte_offset: u64) -> Self {
        let offset = (byte_offset / ALIGN) as u32;
        Self { segment, offset }
    }

    pub(crate) fn byte_offset(self) -> u64 {
        u64::from(self.offset) * ALIGN
    }
}

impl Extent {
    pub(super) fn plain(location: Location, size: u32) -> Self {
        let [low, middle, high, ..] = (record_len(size) / ALIGN).to_le_bytes();
        Self {
            location,
            units: [low, middle, high],
            encoding: Encoding::Plain,
        }
    }

    /// An extent for tests that never read the blob.
    #[cfg(test)]
    pub(crate) fn example(location: Location) -> Self {
        Self::plain(location, 1)
    }

    /// Bytes in the segment, including header and padding.
    pub(crate) fn stored_len(self) -> u64 {
        let [low, middle, high] = self.units;
        u64::from(u32::from_le_bytes([low, middle, high, 0])) * ALIGN
    }

    /// Byte range of the record in its segment.
    pub(crate) fn range(self) -> Range<u64> {
        let start = self.location.byte_offset();
        start..start + self.stored_len()
    }
}

impl FileExtent {
    /// The file that an upload of `size` bytes writes; `None` if no file can be that long.
    pub(crate) fn of_upload(size: u64) -> Option<Self> {
        Self::plain(size)
    }

    pub(super) fn plain(size: u64) -> Option<Self> {
        Some(Self {
            stored_len: file_len(size)?,
            encoding: Encoding::Plain,
        })
    }

    /// Length of the file, including its trailer.
    pub(crate) fn stored_len(self) -> u64 {
        self.stored_len
    }
}

#[cfg(test)]
mod tests {
    use weir_cluster::blob::SMALL_BLOB_BYTES;

    use super::*;

    #[test]
    fn a_stored_length_covers_header_checksums_and_padding() {
        let location = Location::at(1, 16);
        for (size, len) in [
            (1, 88),
            (8, 88),
            (9, 96),
            (131_073, 131_168),
            (SMALL_BLOB_BYTES as u32, 1_048_712),
        ] {
            assert_eq!(Extent::plain(location, size).range(), 16..16 + len);
        }
        let file_len = |size| FileExtent::of_upload(size).map(FileExtent::stored_len);
        assert_eq!(file_len(1_048_577), Some(1_048_677));
        assert_eq!(file_len(i64::MAX as u64), None);
        assert_eq!(file_len(u64::MAX), None);
    }
}
