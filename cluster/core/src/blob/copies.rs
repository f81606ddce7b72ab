//! The result of a presence check for readers, which need only one copy of a blob.

/// Replication status of the queried blobs. Blobs are identified by their index in the query.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Copies {
    /// Blobs of which no node confirmed a copy. Only a read can determine whether a copy exists
    /// elsewhere.
    pub unseen: Vec<u32>,
    /// Blobs that are readable but have fewer copies than the write quorum, and that a responding
    /// node is missing.
    pub repairable: Vec<u32>,
    /// `true` if any blob was found but confirmed by fewer nodes than the write quorum.
    pub has_scarce: bool,
}

impl Copies {
    /// Returns the result for a single store in which the blobs at the given indices are missing.
    #[must_use]
    pub fn lacking(unseen: Vec<u32>) -> Self {
        Self {
            unseen,
            ..Self::default()
        }
    }

    /// Returns `true` if any blob was confirmed by fewer nodes than the write quorum.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.has_scarce || !self.unseen.is_empty()
    }
}
