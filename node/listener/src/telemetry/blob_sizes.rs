//! Histograms of the sizes of the blobs read and written through this node, and of the sizes of
//! FindMissing requests.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;
use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric, family::Family, histogram::Histogram},
    registry::Registry,
};

/// The histogram bucket bounds for blob sizes, from 1 KiB to 1 GiB. Blobs of up to 1 MiB are stored
/// in shared segments.
const BLOB_BYTES: [u64; 6] = [1 << 10, 1 << 14, 1 << 17, 1 << 20, 1 << 25, 1 << 30];
/// The histogram bucket bounds for the number of digests in a FindMissing request.
const BATCH_DIGESTS: [f64; 6] = [1.0, 10.0, 100.0, 1_000.0, 10_000.0, 100_000.0];

/// The histograms of blob sizes and FindMissing request sizes. Clones share them.
#[derive(Clone, Debug)]
pub struct BlobSizes {
    blobs: Family<[(&'static str, &'static str); 1], SizeHistogram>,
    pub(super) read: SizeHistogram,
    pub(super) written: SizeHistogram,
    pub(super) find_missing_digests: Histogram,
}

impl Default for BlobSizes {
    fn default() -> Self {
        let blobs = Family::default();
        Self {
            read: blobs.get_or_create_owned(&[("operation", "read")]),
            written: blobs.get_or_create_owned(&[("operation", "write")]),
            find_missing_digests: Histogram::new(BATCH_DIGESTS),
            blobs,
        }
    }
}

impl BlobSizes {
    pub(super) fn register(&self, page: &mut Registry) {
        page.register(
            "blob_size_bytes",
            "Sizes of the blobs that pass through this node, by operation: read or write",
            self.blobs.clone(),
        );
        page.register(
            "find_missing_batch_size",
            "Digests per FindMissing request, from clients or from completeness checks",
            self.find_missing_digests.clone(),
        );
    }
}

/// A histogram of sizes that takes its lock once per batch, which may have thousands of blobs. The
/// library's histogram takes a lock for each value.
#[derive(Clone, Debug, Default)]
pub(super) struct SizeHistogram {
    // A blocking mutex, held only for a few additions and never across an await.
    counts: Arc<Mutex<SizeCounts>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SizeCounts {
    bytes: u64,
    /// The number of blobs in each bucket, not cumulative. The last bucket has no upper bound.
    blobs: [u64; BLOB_BYTES.len() + 1],
}

impl SizeHistogram {
    /// Returns the sum of all observed sizes.
    pub(super) fn bytes(&self) -> u64 {
        self.counts.lock().bytes
    }

    pub(super) fn observe(&self, sizes: impl IntoIterator<Item = u64>) {
        let mut new = SizeCounts::default();
        for size in sizes {
            // Clients may request blobs of any size, so the sum can overflow.
            new.bytes = new.bytes.wrapping_add(size);
            new.blobs[BLOB_BYTES.partition_point(|bound| *bound < size)] += 1;
        }
        let mut counts = self.counts.lock();
        counts.bytes = counts.bytes.wrapping_add(new.bytes);
        for (all, new) in counts.blobs.iter_mut().zip(new.blobs) {
            *all += new;
        }
    }
}

impl TypedMetric for SizeHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for SizeHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        let counts = *self.counts.lock();
        let bounds = BLOB_BYTES.into_iter().map(|bound| bound as f64);
        let buckets: Vec<_> = bounds.chain([f64::INFINITY]).zip(counts.blobs).collect();
        let blobs = counts.blobs.iter().sum();
        encoder.encode_histogram::<NoLabelSet>(counts.bytes as f64, blobs, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::prometheus_text;

    use super::*;

    #[test]
    fn a_size_counts_up_to_each_bound_that_it_keeps() {
        let sizes = BlobSizes::default();
        let mut page = Registry::default();
        sizes.register(&mut page);
        sizes.read.observe([0, 1 << 10, (1 << 10) + 1]);
        sizes.read.observe([u64::MAX]);
        let mut text = String::new();
        prometheus_text::encode(&mut text, &page).unwrap();
        for line in [
            "blob_size_bytes_count{operation=\"read\"} 4",
            "blob_size_bytes_bucket{operation=\"read\",le=\"1024\"} 2",
            "blob_size_bytes_bucket{operation=\"read\",le=\"16384\"} 3",
            "blob_size_bytes_bucket{operation=\"read\",le=\"1.073741824e+09\"} 3",
            "blob_size_bytes_bucket{operation=\"read\",le=\"+Inf\"} 4",
            "blob_size_bytes_count{operation=\"write\"} 0",
        ] {
            assert!(text.lines().any(|known| known == line), "{line} in\n{text}");
        }
    }
}
