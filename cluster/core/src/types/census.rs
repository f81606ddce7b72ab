//! Totals of a scan of all refs, which retention computes and the leader reports.

/// Uncompressed bytes of one copy of the blobs that refs need. Estimates, if there are many.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Census {
    /// Unix second at which the count began.
    pub at: u64,
    /// Each blob once.
    pub logical_bytes: u64,
    /// Each chunk once, and each blob that is stored whole.
    pub deduplicated_bytes: u64,
    /// The part of `deduplicated_bytes` that rules and pins keep.
    pub kept_deduplicated_bytes: u64,
}

impl Census {
    /// Bytes that deduplication saves on one copy.
    #[must_use]
    pub fn saved_bytes(&self) -> u64 {
        self.logical_bytes.saturating_sub(self.deduplicated_bytes)
    }
}
