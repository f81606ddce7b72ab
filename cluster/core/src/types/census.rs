//! Totals of a scan of all refs, which retention computes and the leader reports.

use prost::Message;

/// Total uncompressed size of the blobs that refs depend on, not counting replicas. The totals are
/// estimates if there are many blobs.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Census {
    /// Start time of the scan, in Unix seconds.
    #[prost(uint64, tag = 1)]
    pub at: u64,
    /// Total size of all distinct blobs, before chunk deduplication.
    #[prost(uint64, tag = 2)]
    pub logical_bytes: u64,
    /// Total size of all distinct chunks and unchunked blobs.
    #[prost(uint64, tag = 3)]
    pub deduplicated_bytes: u64,
    /// The part of `deduplicated_bytes` that is retained by rules and pins.
    #[prost(uint64, tag = 4)]
    pub kept_deduplicated_bytes: u64,
}

impl Census {
    /// Returns the bytes that deduplication saves, not counting replicas.
    #[must_use]
    pub fn saved_bytes(&self) -> u64 {
        self.logical_bytes.saturating_sub(self.deduplicated_bytes)
    }
}
