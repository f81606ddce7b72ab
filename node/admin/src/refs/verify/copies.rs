//! Counts the intact copies of blobs on the nodes, and distinguishes a loss from an outage.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use futures::{StreamExt, stream};
use weir_core::{
    Digest, Error,
    blob::{ChunkList, CopyStatus, SMALL_BLOB_BYTES, verify_stream},
};
use weir_metadata::ClusterState;
use weir_replication::retention::RetentionAdmin;

/// Maximum number of stored blobs in one request to a node. The node reads them in the order of its
/// disk, so large batches need few seeks.
pub(super) const BATCH_BLOBS: usize = 20_000;

/// Maximum numbers of chunk lists that are looked up, and of chunked blobs that are assembled,
/// concurrently.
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

/// The chunk list of a blob, if it has one.
type Chunks = Result<Option<Arc<ChunkList>>, Error>;

/// Counts the copies of blobs.
#[derive(Clone, Copy)]
pub(super) struct CopyCounter<'a> {
    pub(super) blobs: &'a RetentionAdmin,
    pub(super) state: &'a ClusterState,
    /// `true` if a copy counts only after its node has read it from disk and hashed it.
    pub(super) reads: bool,
}

impl CopyCounter<'_> {
    /// Counts the copies of each blob, which may be stored whole, as chunks, or in both forms.
    pub(super) async fn count(self, blobs: &[Digest]) -> Vec<Copies> {
        let lookups = Vec::from_iter(blobs.iter().map(|blob| self.chunks_of(*blob)));
        let lists = stream::iter(lookups).buffered(MAX_CONCURRENT_LOOKUPS);
        let lists: Vec<Chunks> = lists.collect().await;
        let parts = lists
            .iter()
            .flatten()
            .flatten()
            .flat_map(|list| list.parts());
        let stored = BTreeSet::from_iter(blobs.iter().copied().chain(parts));
        let stored = &self.count_stored(Vec::from_iter(stored)).await;
        let counts = blobs.iter().zip(lists);
        let counts = Vec::from_iter(counts.map(|(blob, list)| self.combine(*blob, list, stored)));
        let counts = stream::iter(counts).buffered(MAX_CONCURRENT_READS);
        let mut counts: Vec<Copies> = counts.collect().await;

        // A lookup can miss a copy that is moving, so only this search proves a loss.
        let unfound = blobs.iter().zip(&counts);
        let unfound = unfound.filter(|(_, copies)| copies.nodes == 0 && !copies.is_lost);
        let unfound = BTreeSet::from_iter(unfound.map(|(blob, _)| *blob));
        let lost = self.blobs.presence(unfound).await.lost;
        for (blob, copies) in blobs.iter().zip(&mut counts) {
            copies.is_lost |= lost.contains(blob);
        }
        counts
    }

    /// The list may come from a cache, but its stored record and table are among its parts, and are
    /// checked with them.
    async fn chunks_of(self, blob: Digest) -> Chunks {
        if blob.size <= SMALL_BLOB_BYTES {
            return Ok(None);
        }
        Ok(self.blobs.stored_as(&[blob]).await?.remove(&blob))
    }

    /// Returns the count of the better form of a blob, given the counts of all stored blobs.
    async fn combine(self, blob: Digest, list: Chunks, stored: &HashMap<Digest, Copies>) -> Copies {
        if self.state.blob_purges.contains(&blob.hash) {
            // Clients cannot read it, even if a node has not erased it yet.
            return Copies {
                is_lost: true,
                ..Copies::default()
            };
        }
        let whole = stored[&blob];
        let chunked = match list {
            Ok(None) => return whole,
            Ok(Some(list)) => {
                let parts = BTreeSet::from_iter(list.parts()).into_iter();
                let parts = parts.map(|part| stored[&part]).reduce(Copies::and);
                self.assemble(blob, parts.unwrap_or_default()).await
            }
            Err(_) => Copies::default(),
        };
        let best = if whole.nodes > chunked.nodes {
            whole
        } else {
            chunked
        };
        Copies {
            damaged: whole.and(chunked).damaged,
            ..best
        }
    }

    /// Reads a chunked blob, because intact parts do not prove that the list assembles them into it.
    async fn assemble(self, blob: Digest, parts: Copies) -> Copies {
        if !self.reads || parts.nodes == 0 {
            return parts;
        }
        let assembled = async { verify_stream(blob, self.blobs.read(blob).await?).await };
        match Box::pin(assembled).await {
            Ok(()) => parts,
            Err(error) => parts.and(Copies {
                is_lost: matches!(error, Error::Corrupt(it) if it == blob),
                ..Copies::default()
            }),
        }
    }

    async fn count_stored(self, stored: Vec<Digest>) -> HashMap<Digest, Copies> {
        let mut counts = HashMap::with_capacity(stored.len());
        for batch in stored.chunks(BATCH_BLOBS) {
            let checked = self.blobs.check_copies(batch, self.reads).await;
            let checked = checked.into_iter().map(|copies| self.summarize(copies));
            counts.extend(batch.iter().copied().zip(checked));
        }
        counts
    }

    fn summarize(self, statuses: Vec<CopyStatus>) -> Copies {
        let mut copies = Copies::default();
        let mut zones = HashSet::new();
        let mut has_outage = false;
        for copy in statuses {
            match copy.idle_seconds {
                Ok(Some(_)) => {
                    copies.nodes += 1;
                    zones.extend(
                        self.state
                            .members
                            .get(&copy.node)
                            .map(|member| &member.zone),
                    );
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
