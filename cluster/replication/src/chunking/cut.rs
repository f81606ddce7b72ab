//! Pure computation of chunk boundaries, with FastCDC 2020 and seed 0 as the Remote Execution API
//! defines it.

use fastcdc::v2020::{FastCDC, Normalization};
use weir_core::blob::SMALL_BLOB_BYTES;

/// Target average chunk size for FastCDC. It saves as much space as the API's recommended 512 KiB,
/// and the largest chunks still count as small blobs.
pub const AVERAGE_CHUNK_BYTES: u64 = 256 << 10;
/// Maximum size of a chunk.
pub const MAX_CHUNK_BYTES: u64 = 4 * AVERAGE_CHUNK_BYTES;
const MIN_CHUNK_BYTES: u64 = AVERAGE_CHUNK_BYTES / 4;
const _: () = assert!(MAX_CHUNK_BYTES <= SMALL_BLOB_BYTES);

/// Returns the lengths of the chunks in `bytes`, which must start at a chunk boundary. Unless
/// `is_end` is set, an incomplete last chunk is omitted, because its boundary depends on the bytes
/// that follow.
#[must_use]
pub fn chunk_lengths(bytes: &[u8], is_end: bool) -> Vec<usize> {
    let [min, average, max] =
        [MIN_CHUNK_BYTES, AVERAGE_CHUNK_BYTES, MAX_CHUNK_BYTES].map(|size| size as usize);
    let chunks = FastCDC::with_level(bytes, min, average, max, Normalization::Level2);
    let mut lengths: Vec<_> = chunks.map(|chunk| chunk.length).collect();
    if !is_end {
        lengths.pop_if(|last| *last < max);
    }
    lengths
}

#[cfg(test)]
mod tests {
    use weir_core::{Digest, testing::sample};

    use super::*;

    /// Changing the boundaries would prevent deduplication against all chunks that are already
    /// stored.
    #[test]
    fn cut_points_are_stable() {
        let hashes = (0..65_536_u32).map(|number| Digest::of(&number.to_be_bytes()).hash);
        let bytes: Vec<u8> = hashes.flatten().collect();
        assert_eq!(
            chunk_lengths(&bytes, true),
            [264_832, 266_430, 390_011, 452_738, 439_726, 269_570, 13_845]
        );
    }

    #[test]
    fn cut_points_do_not_depend_on_how_the_bytes_arrive() {
        let bytes = [&sample(1, 3 << 20)[..], &vec![0; 3 << 20], &sample(2, 999)].concat();
        let whole = chunk_lengths(&bytes, true);
        assert!(whole.contains(&(MAX_CHUNK_BYTES as usize)));
        let near_cuts = (whole[0] - 2..whole[0] + 3).chain([1, (4 << 20) + 1, bytes.len() - 1]);
        for pause in near_cuts {
            let mut lengths = chunk_lengths(&bytes[..pause], false);
            lengths.extend(chunk_lengths(&bytes[lengths.iter().sum()..], true));
            assert_eq!(lengths, whole, "paused at {pause}");
        }
    }
}
