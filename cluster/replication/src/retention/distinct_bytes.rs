//! Pure estimation of the total size of the distinct blobs in a stream, in bounded memory.
//!
//! It uses threshold sampling. A blob's hash decides whether it is in the sample, with a
//! probability proportional to its size. A sampled blob is counted as the threshold or its own
//! size, whichever is larger.

use std::{cmp::Reverse, collections::HashMap};

use weir_core::Digest;

use super::survey::key_of;

/// Maximum number of blobs in the sample, which takes 70 KB. Up to this number the total is exact,
/// and beyond it the standard error is under 3%.
const MAX_SAMPLE_SIZE: usize = 3_500;

/// Estimates how many bytes a set of blobs has, counting each blob once.
#[derive(Default)]
pub struct DistinctBytes {
    threshold: u64,
    sizes: HashMap<u64, u64>,
}

impl DistinctBytes {
    pub fn add(&mut self, blob: &Digest) {
        let key = key_of(blob);
        if !is_sampled(key, blob.size, self.threshold) {
            return;
        }
        self.sizes.insert(key, blob.size);
        while self.sizes.len() > MAX_SAMPLE_SIZE && self.threshold < u64::MAX {
            let threshold = self.threshold.saturating_mul(2).max(1);
            self.threshold = threshold;
            self.sizes
                .retain(|key, size| is_sampled(*key, *size, threshold));
        }
    }

    /// Sorts blobs for [`Self::add_sorted`], starting with those that are sampled at the highest
    /// thresholds.
    pub fn sort(blobs: &mut [Digest]) {
        blobs.sort_by_cached_key(|blob| {
            Reverse((u128::from(blob.size) << 64) / u128::from(key_of(blob).max(1)))
        });
    }

    /// Adds blobs that were ordered by `sort`. It stops at the first one that is not sampled, so
    /// that adding one closure to thousands of totals does not scan it thousands of times.
    pub fn add_sorted(&mut self, blobs: &[Digest]) {
        for blob in blobs {
            if !is_sampled(key_of(blob), blob.size, self.threshold) {
                break;
            }
            self.add(blob);
        }
    }

    #[must_use]
    pub fn total(&self) -> u64 {
        let weights = self.sizes.values().map(|size| self.threshold.max(*size));
        weights.fold(0, u64::saturating_add)
    }
}

/// Returns `true` if a blob with this [key](key_of) and size is sampled at `threshold`.
#[must_use]
pub fn is_sampled(key: u64, size: u64, threshold: u64) -> bool {
    (u128::from(key) * u128::from(threshold)) >> 64 < u128::from(size)
}

#[cfg(test)]
mod tests {
    use super::*;

    mod slow {
        use super::*;

        #[test]
        #[ignore = "slow"]
        fn few_blobs_are_summed_exactly_and_many_are_estimated() {
            for (count, tolerance) in [(MAX_SAMPLE_SIZE as u64, 0.0), (100_000, 0.06)] {
                let size = |number: u64| 1 << (number % 24);
                let mut bytes = DistinctBytes::default();
                for number in (0..count).chain(0..count) {
                    bytes.add(&Digest {
                        size: size(number),
                        ..Digest::of(&number.to_le_bytes())
                    });
                }
                let expected: u64 = (0..count).map(size).sum();
                let error = (bytes.total() as f64 / expected as f64 - 1.0).abs();
                assert!(error <= tolerance, "{count} blobs: {error}");
                assert!(bytes.sizes.len() <= MAX_SAMPLE_SIZE);
            }
        }
    }
}
