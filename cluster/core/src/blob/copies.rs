//! Presence of blobs for readers, to whom one copy is enough.

/// What the owners of some blobs hold, by indices into the digests that were asked for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Copies {
    /// No node confirmed a copy. Only a read can tell whether one exists elsewhere.
    pub unseen: Vec<u32>,
    /// Readable, but below the write quorum while a responding node has no copy.
    pub repairable: Vec<u32>,
    /// `true` if any blob that was seen was confirmed by less than a write quorum.
    pub has_scarce: bool,
}

impl Copies {
    /// The result for a single store that lacks these blobs.
    #[must_use]
    pub fn lacking(unseen: Vec<u32>) -> Self {
        Self {
            unseen,
            ..Self::default()
        }
    }

    /// `true` if any blob was confirmed by less than a write quorum.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.has_scarce || !self.unseen.is_empty()
    }
}
