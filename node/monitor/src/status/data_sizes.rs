//! Logical and stored bytes of a cluster, as document and as text.

use serde::{Deserialize, Serialize};

use super::bytes_text;

/// Sizes of the blobs on the nodes that respond, all copies included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataSizes {
    /// Size without compression and deduplication: the stored bytes plus both savings.
    pub logical_bytes: u64,
    /// Bytes on disk, without overhead.
    pub stored_bytes: u64,
    /// Bytes saved by compression, across all blobs.
    pub compression_saved_bytes: u64,
    /// Bytes that the compressors have not examined yet.
    pub compression_backlog_bytes: u64,
    /// Estimate of the bytes saved by deduplication, before compression. It covers only the blobs
    /// that refs need.
    pub deduplication_saved_bytes: u64,
    /// Unix time in seconds at which the deduplication savings were counted, or `None` before the
    /// first count.
    pub deduplication_counted_at: Option<u64>,
    /// Estimate of the bytes on disk that retention rules and pins retain.
    pub retained_stored_bytes: u64,
    /// Total size of the uploads that were split into chunks since each node started, whether or
    /// not a ref needs them. Only one copy is counted.
    pub chunked_upload_bytes: u64,
    /// The part of `chunked_upload_bytes` that was in chunks that were not already stored.
    pub chunked_upload_new_bytes: u64,
}

impl DataSizes {
    /// Returns the line about savings in `weir status`, or `None` while nothing is saved.
    pub(super) fn line(&self) -> Option<String> {
        let mut savings = Vec::new();
        let backlog = self.compression_backlog_bytes;
        if self.compression_saved_bytes > 0 {
            let saved = bytes_text(self.compression_saved_bytes);
            savings.push(match backlog {
                0 => format!("compression saves {saved}"),
                _ => format!("compression saves {saved}, {} to do", bytes_text(backlog)),
            });
        }
        let in_refs = (self.deduplication_saved_bytes > 0)
            .then(|| format!("{} in refs", bytes_text(self.deduplication_saved_bytes)));
        let deduplicated: Vec<_> = in_refs.into_iter().chain(self.uploads_text()).collect();
        if !deduplicated.is_empty() {
            savings.push(format!("deduplication saves {}", deduplicated.join(", ")));
        }
        let logical = self.logical_bytes;
        let stored = self.stored_bytes;
        (!savings.is_empty()).then(|| {
            let logical = bytes_text(logical);
            let stored = bytes_text(stored);
            format!("{logical} stored in {stored} · {}", savings.join(" · "))
        })
    }

    /// Describes the share of chunked uploads that was already stored. Returns `None` below one
    /// percent.
    pub fn uploads_text(&self) -> Option<String> {
        let all = self.chunked_upload_bytes;
        let known = all.saturating_sub(self.chunked_upload_new_bytes);
        let percent = (u128::from(known) * 100).checked_div(all.into())?;
        (percent > 0).then(|| format!("{percent} % of large uploads"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_line_names_each_saving_and_what_it_covers() {
        let mut data = DataSizes {
            logical_bytes: 10 * GIB,
            stored_bytes: 10 * GIB,
            compression_backlog_bytes: GIB,
            chunked_upload_bytes: 100,
            chunked_upload_new_bytes: 100,
            ..DataSizes::default()
        };
        assert_eq!(data.line(), None);
        assert_eq!(DataSizes::default().line(), None);

        data.chunked_upload_new_bytes = 25;
        assert_eq!(
            data.line().unwrap(),
            "10.0 GiB stored in 10.0 GiB · deduplication saves 75 % of large uploads"
        );

        data.logical_bytes = 100 * GIB;
        data.compression_saved_bytes = 20 * GIB;
        data.deduplication_saved_bytes = 70 * GIB;
        assert_eq!(
            data.line().unwrap(),
            "100.0 GiB stored in 10.0 GiB · compression saves 20.0 GiB, 1.0 GiB to do · \
             deduplication saves 70.0 GiB in refs, 75 % of large uploads"
        );
    }
}
