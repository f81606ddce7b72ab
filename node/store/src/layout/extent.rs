//! Extents: where a blob is stored, how much space it takes, and how it is encoded.

use std::ops::Range;

use weir_core::blob::MIN_COMPRESSED_BYTES;

use super::{ALIGN, record::record_len, trailer::file_len};

/// How the stored bytes represent a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Encoding {
    /// The blob is stored uncompressed.
    Plain = 0,
    /// The blob is stored uncompressed, and the compressor has found it not worth rewriting. This
    /// is recorded only in the index and the checkpoint.
    Examined = 1,
    /// The blob is stored as [frames](super::frames), at least one of which is compressed.
    Compressed = 2,
}

/// A stored blob's contribution to the compression statistics, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Footprint {
    /// The disk space that compression saves.
    pub(crate) saved: u64,
    /// The blob's size if the compressor has yet to examine it, and otherwise 0.
    pub(crate) backlog: u64,
}

/// The position at which a record starts in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Location {
    pub(crate) segment: u32,
    /// Offset in the file, in units of 8 bytes.
    pub(crate) offset: u32,
}

/// The location, length and encoding of a small blob's record. It is packed into 12 bytes, because
/// the index holds millions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) location: Location,
    /// Stored length in units of 8 bytes, little-endian: up to 128 MiB.
    units: [u8; 3],
    pub(super) encoding: Encoding,
}

/// The length and encoding of a large blob's file, whose name is derived from the digest. It is
/// packed into 12 bytes, like [`Extent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C, packed(4))]
pub(crate) struct FileExtent {
    stored_len: u64,
    pub(super) encoding: Encoding,
}

impl Encoding {
    fn of(number: u8) -> Option<Self> {
        let all = [Self::Plain, Self::Examined, Self::Compressed];
        all.into_iter().find(|encoding| *encoding as u8 == number)
    }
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
        Self::new(location, record_len(size), Encoding::Plain)
    }

    pub(super) fn new(location: Location, stored_len: u64, encoding: Encoding) -> Self {
        let [low, middle, high, ..] = (stored_len / ALIGN).to_le_bytes();
        Self {
            location,
            units: [low, middle, high],
            encoding,
        }
    }

    /// Packs the length and the encoding as they are stored in a checkpoint.
    pub(super) fn pack(self) -> u32 {
        let [low, middle, high] = self.units;
        u32::from_le_bytes([low, middle, high, self.encoding as u8])
    }

    pub(super) fn unpack(location: Location, packed: u32) -> Option<Self> {
        let [low, middle, high, encoding] = packed.to_le_bytes();
        Some(Self {
            location,
            units: [low, middle, high],
            encoding: Encoding::of(encoding)?,
        })
    }

    pub(crate) fn encoding(self) -> Encoding {
        self.encoding
    }

    /// Returns this extent marked as examined, meaning that the compressor leaves the record
    /// unchanged.
    pub(crate) fn examined(mut self) -> Self {
        if self.encoding == Encoding::Plain {
            self.encoding = Encoding::Examined;
        }
        self
    }

    /// Returns the footprint of a blob of `size` bytes that is stored in this record.
    pub(crate) fn footprint(self, size: u32) -> Footprint {
        let is_backlog = self.encoding == Encoding::Plain && size as usize >= MIN_COMPRESSED_BYTES;
        Footprint {
            saved: match self.encoding {
                Encoding::Compressed => record_len(size).saturating_sub(self.stored_len()),
                _ => 0,
            },
            backlog: if is_backlog { size.into() } else { 0 },
        }
    }

    /// Returns a placeholder extent for tests that never read the blob.
    #[cfg(test)]
    pub(crate) fn example(location: Location) -> Self {
        Self::plain(location, 1)
    }

    /// Returns the record's length in the segment, including header and padding.
    pub(crate) fn stored_len(self) -> u64 {
        let [low, middle, high] = self.units;
        u64::from(u32::from_le_bytes([low, middle, high, 0])) * ALIGN
    }

    /// Returns the byte range of the record in its segment.
    pub(crate) fn range(self) -> Range<u64> {
        let start = self.location.byte_offset();
        start..start + self.stored_len()
    }
}

impl FileExtent {
    /// Returns the extent of the plain file for an upload of `size` bytes, or `None` if no file can
    /// be that long.
    pub(crate) fn of_upload(size: u64) -> Option<Self> {
        Self::plain(size)
    }

    pub(super) fn plain(size: u64) -> Option<Self> {
        Some(Self {
            stored_len: file_len(size)?,
            encoding: Encoding::Plain,
        })
    }

    pub(super) fn compressed(stored_len: u64) -> Self {
        Self {
            stored_len,
            encoding: Encoding::Compressed,
        }
    }

    /// Packs the length and the encoding as they are stored in a checkpoint.
    pub(super) fn pack(self) -> u64 {
        self.stored_len | u64::from(self.encoding as u8) << 56
    }

    pub(super) fn unpack(packed: u64) -> Option<Self> {
        Some(Self {
            stored_len: packed & ((1 << 56) - 1),
            encoding: Encoding::of((packed >> 56) as u8)?,
        })
    }

    pub(crate) fn encoding(self) -> Encoding {
        self.encoding
    }

    /// Returns this extent marked as examined, meaning that the compressor leaves the file
    /// unchanged.
    pub(crate) fn examined(mut self) -> Self {
        if self.encoding == Encoding::Plain {
            self.encoding = Encoding::Examined;
        }
        self
    }

    /// Returns the footprint of a blob of `size` bytes that is stored in this file.
    pub(crate) fn footprint(self, size: u64) -> Footprint {
        let is_backlog = self.encoding == Encoding::Plain;
        Footprint {
            saved: file_len(size).map_or(0, |plain| plain.saturating_sub(self.stored_len)),
            backlog: if is_backlog { size } else { 0 },
        }
    }

    /// Returns the length of the file, including its trailer.
    pub(crate) fn stored_len(self) -> u64 {
        self.stored_len
    }
}

#[cfg(test)]
mod tests {
    use weir_core::blob::SMALL_BLOB_BYTES;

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
