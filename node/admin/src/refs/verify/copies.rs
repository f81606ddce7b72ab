//! Counts the intact copies of one blob on the nodes, and distinguishes a loss from an outage.

use std::collections::{BTreeSet, HashSet};

use futures::{StreamExt, stream};
use weir_core::{Digest, Error, blob::verify_stream};
use weir_replication::retention::RetentionAdmin;
use weir_state::ClusterState;

/// Maximum numbers of blobs that are looked up, and that are read, concurrently. The same limits
/// apply to the chunks of each blob.
const MAX_CONCURRENT_LOOKUPS: usize = 32;
const MAX_CONCURRENT_READS: usize = 4;

/// The number of copies of a blob on the nodes. For a chunked blob, this is the count of the part
/// with the fewest copies.
#[derive(Clone, Copy, Default)]
pub(super) struct Copies {
    pub(super) nodes: u32,
    pub(super) zones: u32,
    /// The number of copies that were read and found damaged. They do not count in `nodes`.
    pub(super) damaged: u32,
    /// `true` if it is certain that no node has an intact copy.
    pub(super) is_lost: bool,
}

impl Copies {
    /// Combines the counts of two blobs that are both needed.
    pub(super) fn and(self, other: Self) -> Self {
        Self {
            nodes: self.nodes.min(other.nodes),
            zones: self.zones.min(other.zones),
            damaged: self.damaged.saturating_add(other.damaged),
            is_lost: self.is_lost || other.is_lost,
        }
    }
}

/// Counts the copies of blobs.
#[derive(Clone, Copy)]
pub(super) struct CopyCounter<'a> {
    pub(super) blobs: &'a RetentionAdmin,
    pub(super) state: &'a ClusterState,
    /// `true` if a copy counts only after its node has read it from disk and hashed it.
    pub(super) reads: bool,
}

impl CopyCounter<'_> {
    pub(super) fn concurrency(self) -> usize {
        if self.reads {
            MAX_CONCURRENT_READS
        } else {
            MAX_CONCURRENT_LOOKUPS
        }
    }

    /// Counts the copies of a blob, which may be stored whole, as chunks, or in both forms.
    pub(super) async fn count(self, blob: Digest) -> Copies {
        if self.state.blob_purges.contains(&blob.hash) {
            // Clients cannot read it, even if a node has not erased it yet.
            return Copies {
                is_lost: true,
                ..Copies::default()
            };
        }
        let mut copies = self.count_stored(blob).await;
        if let Some(chunked) = self.count_chunked(blob).await {
            let damaged = copies.and(chunked).damaged;
            let best = if copies.nodes > chunked.nodes {
                copies
            } else {
                chunked
            };
            copies = Copies { damaged, ..best };
        }
        if copies.nodes == 0 && !copies.is_lost {
            // A lookup can miss a copy that is moving, so only this proves a loss.
            copies.is_lost = self
                .blobs
                .presence([blob].into())
                .await
                .lost
                .contains(&blob);
        }
        copies
    }

    /// Counts the copies of a chunked blob, or returns `None` if the blob is not stored as chunks.
    /// Its list may come from a cache, but the stored record and table of the list are among the
    /// parts that are checked.
    async fn count_chunked(self, blob: Digest) -> Option<Copies> {
        let Ok(mut lists) = self.blobs.stored_as(&[blob]).await else {
            return Some(Copies::default());
        };
        let parts: BTreeSet<_> = lists.remove(&blob)?.parts().collect();
        let parts = stream::iter(parts).map(|part| self.count_stored(part));
        let mut parts = parts.buffered(self.concurrency()).boxed();
        let mut copies = parts.next().await?;
        while let Some(part) = parts.next().await {
            copies = copies.and(part);
        }
        // Intact chunks do not prove that the list assembles them into this blob.
        let assembled = async { verify_stream(blob, self.blobs.read(blob).await?).await };
        if self.reads
            && copies.nodes > 0
            && let Err(error) = assembled.await
        {
            let is_lost = matches!(error, Error::Corrupt(it) if it == blob);
            copies = copies.and(Copies {
                is_lost,
                ..Copies::default()
            });
        }
        Some(copies)
    }

    async fn count_stored(self, stored: Digest) -> Copies {
        let (mut copies, mut zones, mut has_outage) = (Copies::default(), HashSet::new(), false);
        for copy in self.blobs.check_copies(stored, self.reads).await {
            match copy.idle_seconds {
                Ok(Some(_)) => {
                    copies.nodes += 1;
                    zones.extend(self.state.members.get(&copy.node).map(|it| &it.zone));
                }
                Ok(None) => {}
                Err(Error::Corrupt(_)) => copies.damaged += 1,
                Err(_) => has_outage = true,
            }
        }
        copies.zones = zones.len() as u32;
        copies.is_lost = copies.nodes == 0 && copies.damaged > 0 && !has_outage;
        copies
    }
}
