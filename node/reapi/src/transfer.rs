//! What every transfer of blobs from or to another server needs: its features, batches that fit its
//! limits, and the decoding of what it sends.

use std::collections::HashSet;

use weir_core::{Digest, blob::Frame};
use weir_proto::reapi::{CacheCapabilities, compressor::Value as Compressor};
use zstd::zstd_safe::{find_frame_compressed_size, get_frame_content_size};

use crate::client::{MAX_CALL_DIGESTS, ReadBlob};

/// gRPC's default message size limit, which servers and proxies may apply to responses too.
const MESSAGE_BYTES: u64 = 4 << 20;

/// The bytes that each blob adds to a batch in addition to its data.
const BLOB_OVERHEAD_BYTES: u64 = 128;

/// The features that a server announces in its capabilities.
#[derive(Clone, Copy, Debug)]
pub struct Features {
    /// Maximum [`batch_cost`] of the blobs in one batch.
    pub batch_bytes: u64,
    pub max_blob_bytes: u64,
    /// Whether zstd is available for streams and batch reads.
    pub has_zstd: bool,
    pub has_zstd_batch_updates: bool,
    pub has_split: bool,
    pub has_splice: bool,
}

impl Features {
    #[must_use]
    pub fn of(announced: &CacheCapabilities) -> Self {
        // Zero stands for no limit.
        let limit = |bytes: i64| u64::try_from(bytes).ok().filter(|bytes| *bytes > 0);
        let batch_bytes = limit(announced.max_batch_total_size_bytes).unwrap_or(u64::MAX);
        let zstd = Compressor::Zstd.into();
        Self {
            batch_bytes: batch_bytes.min(MESSAGE_BYTES),
            max_blob_bytes: limit(announced.max_cas_blob_size_bytes).unwrap_or(u64::MAX),
            has_zstd: announced.supported_compressors.contains(&zstd),
            has_zstd_batch_updates: announced.supported_batch_update_compressors.contains(&zstd),
            has_split: announced.split_blob_support,
            has_splice: announced.splice_blob_support,
        }
    }
}

/// Returns the bytes that a blob takes in a batch.
#[must_use]
pub fn batch_cost(blob: &Digest) -> u64 {
    blob.size.saturating_add(BLOB_OVERHEAD_BYTES)
}

/// Splits blobs into batches for single calls. Each batch is non-empty and has one keyspace. A blob
/// larger than `limit` gets its own batch. Duplicates and the empty blob are omitted.
#[must_use]
pub fn batches(blobs: &[Digest], limit: u64) -> Vec<Vec<Digest>> {
    let mut parts = Vec::<Vec<Digest>>::new();
    let mut seen = HashSet::new();
    let mut bytes = 0_u64;
    for blob in blobs
        .iter()
        .filter(|digest| digest.size > 0 && seen.insert(**digest))
    {
        bytes = bytes.saturating_add(batch_cost(blob));
        let fits = |part: &[Digest]| {
            bytes <= limit && part.len() < MAX_CALL_DIGESTS && part[0].space == blob.space
        };
        match parts.last_mut() {
            Some(part) if fits(part) => part.push(*blob),
            _ => {
                parts.push(vec![*blob]);
                bytes = batch_cost(blob);
            }
        }
    }
    parts
}

impl ReadBlob {
    /// Returns the frames of the blob, or `None` if it cannot be decoded. Frames of the kind that
    /// Weir stores stay compressed. Anything else is decompressed, which blocks.
    #[must_use]
    pub fn into_frames(self, blob: Digest) -> Option<Vec<Frame>> {
        match Compressor::try_from(self.compressor) {
            Ok(Compressor::Identity) => Some(vec![Frame::Plain(self.data)]),
            Ok(Compressor::Zstd) => self.own_frames().or_else(|| {
                let plain = zstd::bulk::decompress(&self.data, blob.size as usize).ok()?;
                Some(vec![Frame::Plain(plain.into())])
            }),
            _ => None,
        }
    }

    fn own_frames(&self) -> Option<Vec<Frame>> {
        let mut rest = self.data.clone();
        let mut frames = Vec::new();
        while !rest.is_empty() {
            let bytes = rest.split_to(find_frame_compressed_size(&rest).ok()?);
            let len = get_frame_content_size(&bytes).ok()??.try_into().ok()?;
            frames.push(Some(Frame::Zstd { bytes, len }).filter(Frame::is_well_formed)?);
        }
        Some(frames)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn check(sizes: impl IntoIterator<Item = u64>, limit: u64, lengths: &[usize]) {
        let blob = |size| Digest {
            size,
            ..Digest::EMPTY
        };
        let blobs: Vec<_> = sizes.into_iter().map(blob).collect();
        let parts = batches(&blobs, limit);
        assert_eq!(parts.iter().map(Vec::len).collect::<Vec<_>>(), lengths);
    }

    #[test]
    fn batches_fit_the_limits_of_size_and_count() {
        check([0], 1_000, &[]);
        check([371, 0, 371, 373, 1], 1_000, &[2, 1]);
        check([1, 5_000, 2, 3], 1_000, &[1, 1, 2]);
        check(
            1..=5_000,
            u64::MAX,
            &[MAX_CALL_DIGESTS, 5_000 - MAX_CALL_DIGESTS],
        );
    }

    #[test]
    fn only_frames_like_those_of_the_store_stay_compressed() {
        let plain = Bytes::from(vec![7; 600_000]);
        let blob = Digest::of(&plain);
        let own = Frame::compress_all(&plain, 1);
        let read = |data: Vec<u8>| {
            let data = data.into();
            let compressor = Compressor::Zstd.into();
            ReadBlob { data, compressor }.into_frames(blob)
        };
        let encoded = Vec::from_iter(own.iter().flat_map(|frame| frame.encoded().to_vec()));
        assert_eq!(read(encoded.clone()), Some(own));
        assert_eq!(read(encoded[..encoded.len() - 1].to_vec()), None);
        let foreign = zstd::encode_all(&plain[..], 1).unwrap();
        assert_eq!(read(foreign), Some(vec![Frame::Plain(plain)]));
    }
}
