//! Cut points: FastCDC 2020 as the Remote Execution API defines it, with seed 0. Pure.

use fastcdc::v2020::{FastCDC, Normalization};
use weir_core::blob::SMALL_BLOB_BYTES;

/// The average size that FastCDC aims for. It saves as much as the API's recommended 512 KiB, and
/// its largest chunks are still small blobs.
pub const AVERAGE_CHUNK_BYTES: u64 = 256 << 10;
/// Size of the largest chunk.
pub const MAX_CHUNK_BYTES: u64 = 4 * AVERAGE_CHUNK_BYTES;
const MIN_CHUNK_BYTES: u64 = AVERAGE_CHUNK_BYTES / 4;
const _: () = assert!(MAX_CHUNK_BYTES <= SMALL_BLOB_BYTES);

/// The lengths of the chunks in `bytes`, which begin at a cut point. Unless they are the end of
/// their blob, the rest is left out, since its cut point depends on what follows.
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

    /// A change here would end deduplication against everything that is stored.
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
