//! Decisions that stay correct on a gateway whose cluster state lags behind.
//!
//! Blobs need no Raft leader, so a gateway may serve them without having applied a recent command.
//! The start of a purge is the one command that matters to chunking.

#[cfg(test)]
mod tests;

use std::sync::{Arc, atomic::Ordering};

use weir_core::blob::ClusterBlobs;
use weir_metadata::consensus::Consensus;

use super::{Chunked, ChunkingConfig};

impl Chunked {
    /// Creates the layer of a node that gets its cluster state from `consensus`.
    #[must_use]
    pub fn following(
        inner: Arc<dyn ClusterBlobs>,
        consensus: Arc<dyn Consensus>,
        config: ChunkingConfig,
    ) -> Self {
        let layer = Self::new(inner, consensus.state(), config);
        Self {
            consensus: Some(consensus),
            ..layer
        }
    }

    /// Returns `true` if this node failed to catch up the last time, and still has no leader. It
    /// then does not wait for one again. An ordinary election is worth waiting for.
    pub(super) fn is_cut_off(&self) -> bool {
        self.shared.failed_to_catch_up.load(Ordering::Relaxed)
            && (self.consensus.as_ref()).is_some_and(|consensus| consensus.roles().leader.is_none())
    }

    /// Waits until this node has applied every acknowledged command. Returns `false` if it cannot.
    pub(super) async fn catch_up(&self) -> bool {
        let Some(consensus) = &self.consensus else {
            return true;
        };
        let failed = self.is_cut_off() || consensus.barrier().await.is_err();
        (self.shared.failed_to_catch_up).store(failed, Ordering::Relaxed);
        !failed
    }
}
