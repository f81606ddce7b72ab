//! Parts of an upload in both plain and compressed form, so that a blob is compressed only once and
//! every owner stores the same frames.

use bytes::Bytes;

use super::{FRAME_BYTES, Frame};
use crate::{Digest, Error, blocking};

/// zstd compression level for uploads. It is low because the client is waiting: level 3 takes 50%
/// longer and saves only 5% more bytes.
const LEVEL: i32 = 1;

/// Minimum size of a blob that is worth compressing. Smaller blobs would shrink by a few bytes at
/// best.
pub const MIN_COMPRESSED_BYTES: usize = 256;

/// The compressibility test takes a sample of `SAMPLE_BYTES` from every `SAMPLE_INTERVAL_BYTES` of
/// input.
const SAMPLE_BYTES: usize = 1 << 10;
const SAMPLE_INTERVAL_BYTES: usize = 64 << 10;

/// Consecutive bytes of a blob, optionally with a zstd frame that this node has confirmed to
/// decompress to them. Verifying the plain bytes therefore also verifies the frame.
#[derive(Clone, Debug)]
pub struct CheckedFrame {
    plain: Bytes,
    /// The compressed form, which is always well formed and shorter than `plain`.
    zstd: Option<Bytes>,
}

impl From<Bytes> for CheckedFrame {
    fn from(plain: Bytes) -> Self {
        Self { plain, zstd: None }
    }
}

impl CheckedFrame {
    /// Compresses a buffer of at most [`FRAME_BYTES`]. Incompressible data is left in plain form.
    #[must_use]
    pub fn compress(plain: Bytes) -> Self {
        if !may_shrink(&plain) {
            return plain.into();
        }
        let decoded = Self::decode(Frame::compress(plain.clone(), LEVEL));
        let zstd = decoded.and_then(|frame| frame.zstd.filter(|_| frame.plain == plain));
        Self { plain, zstd }
    }

    /// Decompresses a frame. Returns `None` if it is damaged.
    #[must_use]
    pub fn decode(frame: Frame) -> Option<Self> {
        let zstd = frame.is_storable().then(|| frame.encoded().clone());
        let plain = frame.decompress()?;
        Some(Self { plain, zstd })
    }

    /// Like [`Self::decode`], but decompresses on a compute thread so that other tasks are not
    /// delayed. A damaged frame is reported as corruption of `digest`.
    pub async fn receive(frame: Frame, digest: Digest) -> Result<Self, Error> {
        if let Frame::Plain(plain) = frame {
            return Ok(plain.into());
        }
        let decoded = blocking::compute(|| Self::decode(frame)).await;
        let decoded = decoded.map_err(|error| Error::Internal(format!("decompressing: {error}")));
        decoded?.ok_or(Error::Corrupt(digest))
    }

    #[must_use]
    pub fn plain(&self) -> &Bytes {
        &self.plain
    }

    #[must_use]
    pub fn into_plain(self) -> Bytes {
        self.plain
    }

    #[must_use]
    pub fn is_compressed(&self) -> bool {
        self.zstd.is_some()
    }

    /// Returns the compressed form if there is one, and otherwise the plain form.
    #[must_use]
    pub fn into_frame(self) -> Frame {
        let len = self.plain.len() as u32;
        match self.zstd {
            Some(bytes) => Frame::Zstd { bytes, len },
            None => Frame::Plain(self.plain),
        }
    }

    /// Returns the zstd frame if it can be stored at `offset` in a blob of `size` bytes. Stored
    /// frames must start at multiples of [`FRAME_BYTES`].
    #[must_use]
    pub fn storable_at(&self, offset: u64, size: u64) -> Option<&Bytes> {
        let len = size.saturating_sub(offset).min(FRAME_BYTES as u64);
        let fits = offset.is_multiple_of(FRAME_BYTES as u64) && self.plain.len() as u64 == len;
        self.zstd.as_ref().filter(|_| fits)
    }
}

/// Estimates whether `bytes` are compressible. Returns `false` if all samples look random, as those
/// of compressed files do. The test takes about 1% of the time needed to compress a frame.
#[must_use]
pub fn may_shrink(bytes: &[u8]) -> bool {
    let middle = |part: &[u8]| {
        let sample = &part[part.len().saturating_sub(SAMPLE_BYTES) / 2..];
        has_skewed_distribution(&sample[..sample.len().min(SAMPLE_BYTES)])
    };
    let part_bytes = bytes
        .len()
        .div_ceil(bytes.len() / SAMPLE_INTERVAL_BYTES + 1);
    bytes.len() < MIN_COMPRESSED_BYTES || bytes.chunks(part_bytes).any(middle)
}

/// Returns `true` if the sample has over 20% more pairs of equal bytes than random data would.
fn has_skewed_distribution(sample: &[u8]) -> bool {
    let mut counts = [0_u16; 256];
    let mut equal_pairs = 0;
    for byte in sample {
        let count = &mut counts[usize::from(*byte)];
        equal_pairs += usize::from(*count);
        *count += 1;
    }
    let pairs = sample.len() * sample.len().saturating_sub(1) / 2;
    equal_pairs * counts.len() > pairs + pairs / 5
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{frames::compressible, sample};

    #[test]
    fn samples_tell_random_bytes_from_those_that_shrink() {
        for len in [1_000, 4_096, 65_536, 65_537, FRAME_BYTES, 1 << 20] {
            let noise = sample(len as u64, len);
            assert!(!may_shrink(&noise), "{len}");
            assert!(may_shrink(&compressible(1, len)), "{len}");
            let base64: Vec<_> = noise.iter().map(|byte| byte % 64).collect();
            assert!(may_shrink(&base64), "{len}");
            let half = [&noise[..len / 2], &vec![0; len / 2]].concat();
            assert!(may_shrink(&half), "{len}");
        }
    }

    #[test]
    fn only_a_shorter_frame_at_a_boundary_is_stored() {
        let frame = FRAME_BYTES as u64;
        let size = FRAME_BYTES as u64 + 5_000;
        let last = CheckedFrame::compress(compressible(1, 5_000));
        assert!(last.storable_at(frame, size).is_some());
        for (offset, size) in [(0, size), (frame + 1, size + 1), (frame, size + 1)] {
            assert_eq!(last.storable_at(offset, size), None, "{offset} of {size}");
        }
        // A store would mistake a frame that is no shorter than its content for plain bytes.
        let noise = sample(1, 5_000);
        let bytes = zstd::bulk::compress(&noise, 1).unwrap().into();
        let longer = CheckedFrame::decode(Frame::Zstd { bytes, len: 5_000 }).unwrap();
        assert!(longer.plain() == &noise && !longer.is_compressed());
    }
}
