//! Parts of an upload in both forms, so that a blob is compressed once and stored so by every owner.

use bytes::Bytes;

use super::{FRAME_BYTES, Frame};
use crate::{Digest, Error, blocking};

/// zstd level for uploads, whose clients wait. Level 3 takes half as long again, for a twentieth
/// fewer bytes.
const LEVEL: i32 = 1;

/// Fewer bytes would shrink by a few at best.
pub const MIN_COMPRESSED_BYTES: usize = 256;

/// Bytes of one sample, and bytes for which one is taken.
const SAMPLE_BYTES: usize = 1 << 10;
const SAMPLED_BYTES: usize = 64 << 10;

/// Consecutive bytes of a blob, and perhaps a zstd frame that was seen on this node to decompress
/// to them. Whoever verifies the bytes has verified the frame.
#[derive(Clone, Debug)]
pub struct CheckedFrame {
    plain: Bytes,
    /// Well formed, and shorter than `plain`.
    zstd: Option<Bytes>,
}

impl From<Bytes> for CheckedFrame {
    fn from(plain: Bytes) -> Self {
        Self { plain, zstd: None }
    }
}

impl CheckedFrame {
    /// Compresses at most [`FRAME_BYTES`], unless they do not shrink.
    #[must_use]
    pub fn compress(plain: Bytes) -> Self {
        if !may_shrink(&plain) {
            return plain.into();
        }
        let decoded = Self::decode(Frame::compress(plain.clone(), LEVEL));
        let zstd = decoded.and_then(|it| it.zstd.filter(|_| it.plain == plain));
        Self { plain, zstd }
    }

    /// Decompresses a frame; `None` if it is damaged.
    #[must_use]
    pub fn decode(frame: Frame) -> Option<Self> {
        let zstd = frame.is_storable().then(|| frame.encoded().clone());
        let plain = frame.decompress()?;
        Some(Self { plain, zstd })
    }

    /// As [`Self::decode`] for a frame of this blob, without delaying other tasks.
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

    /// The shorter form.
    #[must_use]
    pub fn into_frame(self) -> Frame {
        let len = self.plain.len() as u32;
        match self.zstd {
            Some(bytes) => Frame::Zstd { bytes, len },
            None => Frame::Plain(self.plain),
        }
    }

    /// The zstd frame, if it can be stored at this offset of a blob of `size` bytes: stored frames
    /// begin at the multiples of [`FRAME_BYTES`].
    #[must_use]
    pub fn storable_at(&self, offset: u64, size: u64) -> Option<&Bytes> {
        let len = size.saturating_sub(offset).min(FRAME_BYTES as u64);
        let fits = offset.is_multiple_of(FRAME_BYTES as u64) && self.plain.len() as u64 == len;
        self.zstd.as_ref().filter(|_| fits)
    }
}

/// `false` if samples of the bytes look random, as those of compressed files do. That takes a
/// hundredth of the time of compressing a frame.
#[must_use]
pub fn may_shrink(bytes: &[u8]) -> bool {
    let middle = |part: &[u8]| {
        let sample = &part[part.len().saturating_sub(SAMPLE_BYTES) / 2..];
        is_uneven(&sample[..sample.len().min(SAMPLE_BYTES)])
    };
    let part_bytes = bytes.len().div_ceil(bytes.len() / SAMPLED_BYTES + 1);
    bytes.len() < MIN_COMPRESSED_BYTES || bytes.chunks(part_bytes).any(middle)
}

/// `true` if a fifth more pairs of bytes are equal than among random ones.
fn is_uneven(sample: &[u8]) -> bool {
    let (mut counts, mut equal_pairs) = ([0_u16; 256], 0);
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
        let (frame, size) = (FRAME_BYTES as u64, FRAME_BYTES as u64 + 5_000);
        let last = CheckedFrame::compress(compressible(1, 5_000));
        assert!(last.storable_at(frame, size).is_some());
        for (offset, size) in [(0, size), (frame + 1, size + 1), (frame, size + 1)] {
            assert_eq!(last.storable_at(offset, size), None, "{offset} of {size}");
        }
        // A store would take it for plain bytes.
        let noise = sample(1, 5_000);
        let bytes = zstd::bulk::compress(&noise, 1).unwrap().into();
        let longer = CheckedFrame::decode(Frame::Zstd { bytes, len: 5_000 }).unwrap();
        assert!(longer.plain() == &noise && !longer.is_compressed());
    }
}
