//! Extents: where a blob is stored, how much space it takes, and how it is encoded.

use std::ops::Range;

use weir_core::blob::MIN_COMPRESSED_BYTES;

use super::{ALIGN, record::record_len, trailer::file_len};

/// How the stored bytes represent a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Encoding {
    /// The blob's own bytes.
    Plain = 0,
    /// Plain, and the compressor has found that it is not worth rewriting. Only the index and the
    /// checkpoint know that.
    Examined = 1,
    /// [Frames](super::frames), of which at least one is compressed.
    Compressed = 2,
}

/// What a stored blob adds to the statistics of compression, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Footprint {
    /// Disk space that compression saves.
    pub(crate) saved: u64,
    /// Its size if the compressor has yet to examine it, else 0.
    pub(crate) backlog: u64,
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

    /// Length and encoding, as a checkpoint has them.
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

    /// The same record, once the compressor has decided to leave it as it is.
    pub(crate) fn examined(mut self) -> Self {
        if self.encoding == Encoding::Plain {
            self.encoding = Encoding::Examined;
        }
        self
    }

    /// Footprint of the blob of `size` bytes in this record.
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

    pub(super) fn compressed(stored_len: u64) -> Self {
        Self {
            stored_len,
            encoding: Encoding::Compressed,
        }
    }

    /// Length and encoding, as a checkpoint has them.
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

    /// The same file, once the compressor has decided to leave it as it is.
    pub(crate) fn examined(mut self) -> Self {
        if self.encoding == Encoding::Plain {
            self.encoding = Encoding::Examined;
        }
        self
    }

    /// Footprint of the blob of `size` bytes in this file.
    pub(crate) fn footprint(self, size: u64) -> Footprint {
        let is_backlog = self.encoding == Encoding::Plain;
        Footprint {
            saved: file_len(size).map_or(0, |plain| plain.saturating_sub(self.stored_len)),
            backlog: if is_backlog { size } else { 0 },
        }
    }

    /// Length of the file, including its trailer.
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
