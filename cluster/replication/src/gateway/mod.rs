//! Replication: the reads and writes of a gateway, sent to the nodes that own each
//! blob.
//!
//! ```text
//!             view (members, placement, epoch)
//!               │
//!   caller ──► verb ──┬──► own store   (when this node is one of them)
//!                     ├──► store of a peer
//!                     └──► store of a peer
//! ```
//!
//! The own store and those of peers are used in the same way, behind the same epoch fence:
//! it rejects a copy that comes after a new epoch has begun to which it does not belong.
//! One explicit function for each verb, one file each; the policy beside them
//! ([`quorum`], [`read_order`], [`candidates`]) is pure. Invariants:
//!
//! - a write is OK when W owners or fallback replicas have the blob durably, in
//!   min(W, zones) zones, or in those where nodes live ([`quorum`]);
//! - a read says NOT_FOUND only when every node that could hold the blob has
//!   said so, and none is at a newer epoch ([`candidates::absence`]);
//! - a verb reads one view and keeps to it; only [`Error::StaleEpoch`] makes it
//!   take a newer one, the one that it names (`epoch_retry`);
//! - a write that began in a cluster of fewer nodes than W is checked again when it
//!   is done, since others may have joined (`small_cluster`);
//! - bytes are neither spooled nor hashed here: owners do that;
//! - a node that is alone in its cluster pays nothing for any of this.
//!
//! | verb | stragglers | on failure | on cancel |
//! |---|---|---|---|
//! | `put` | finish behind the answer; dropped when too far behind | a fallback replica takes over if all that was sent is still at hand | uploads are aborted |
//! | `put_batch` | finish behind the answer | a fallback replica is sent the blobs | the batch goes on |
//! | `find_missing` | finish behind the answer (they renew leases) | the spare owners, and the next node in ring order, are asked | as stragglers |
//! | `find_copies` | as `find_missing`, but not waited for once each blob was seen | as `find_missing` | as stragglers |
//! | `size_of` | dropped | everybody else who may hold the blob is asked | all are dropped |
//! | `get`, `get_batch`, also of frames | dropped | the next candidate is asked, from the offset reached | all are dropped |
//! | `mark` | awaited | the node is reported as unreached | all are dropped; marks stay |
//! | `presence`, `locate`, `check_copies` | awaited | the node's blobs are indeterminate | all are dropped |
//! | `peek`, `peek_whole`, `peek_batch` | none: one node at a time | the next node is queried | dropped |

mod calls;
pub mod candidates;
mod compression;
mod epoch_retry;
mod fan_out;
mod find_missing;
mod framing;
mod gateway_state;
mod get;
mod get_batch;
mod inventory_search;
mod latency;
mod liveness;
mod mark;
mod peek;
mod presence;
mod put;
mod put_batch;
pub mod quorum;
mod quorum_error;
mod read_form;
pub mod read_order;
mod replica_writer;
mod size_of;
mod small_cluster;
mod spares;
#[cfg(test)]
pub(crate) mod tests;
mod writable;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
pub(crate) use calls::Calls;
pub(crate) use epoch_retry::{EpochRetry, VIEW_TIMEOUT};
use gateway_state::GatewayState;
use latency::Latencies;
use liveness::Liveness;
use parking_lot::Mutex;
pub(crate) use quorum_error::{indeterminate_error, quorum_error};
pub(crate) use spares::{SPARE_DELAY, Spares};
use tokio::sync::{Semaphore, mpsc, watch};
use tracing::Instrument;
use weir_core::memory;
use weir_core::{
    BlobHash, Digest, Error, Keyspace, NodeId,
    blob::{
        BlobStore, BlobStream, ByteRange, ChunkList, ClusterBlobs, Copies, CopyStatus, Frame,
        FrameStream, Inventory, Lease, MarkOutcome, Presence, Put, Verified,
    },
};
use weir_state::placement::view::View;

use crate::peer::{Foreground, Peers};

/// Bytes of blobs in one message between nodes: half of what a peer accepts,
/// which leaves room for digests and framing.
pub const MESSAGE_BYTES: u64 = 4 << 20;
/// Bytes held by uploads whose last owners finish behind the answer; beyond it
/// they are left to repair.
const FINISHING_BYTES: usize = 64 << 20;
/// Notes for repair that may wait; beyond it they are dropped, as repair compares
/// everything in time.
const MAX_MISSING_NOTES: usize = 4_096;

/// The lowest layer of [`ClusterBlobs`]: whole blobs on their owners. Clones share everything.
#[derive(Clone)]
pub struct Replicated {
    gateway: Arc<GatewayState>,
}

#[doc(hidden)]
pub use MissingReplica as Lacking;

/// An owner that should hold a blob and, as a read or write has just seen, does
/// not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MissingReplica {
    pub owner: NodeId,
    pub digest: Digest,
}

impl Replicated {
    /// The cluster's blobs as seen from node `me`, whose own store is `local`.
    #[must_use]
    pub fn new(
        me: NodeId,
        local: Arc<dyn Inventory>,
        peers: Arc<dyn Peers>,
        view: watch::Receiver<Arc<View>>,
    ) -> Self {
        let (lacking, notes) = mpsc::channel(MAX_MISSING_NOTES);
        Self {
            gateway: Arc::new(GatewayState {
                me,
                local,
                peers,
                view,
                latencies: Latencies::default(),
                liveness: Liveness::default(),
                spares: Arc::default(),
                foreground: Foreground::default(),
                in_flight: Mutex::default(),
                finishing: Arc::new(Semaphore::new(memory::scaled(FINISHING_BYTES).max(8 << 20))),
                compressors: compression::permits(),
                lacking,
                lacking_notes: Mutex::new(Some(notes)),
            }),
        }
    }

    /// The view that the next request will use.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.gateway.view()
    }

    /// Returns the queue of notes for repair; `None` if it was taken before. Unless
    /// it is taken, the first few thousand wait and the rest are dropped.
    #[must_use]
    pub fn take_lacking(&self) -> Option<mpsc::Receiver<MissingReplica>> {
        self.gateway.lacking_notes.lock().take()
    }

    /// Count of client requests on this node, for repair to yield to.
    #[must_use]
    pub fn foreground(&self) -> Foreground {
        self.gateway.foreground.clone()
    }

    fn span(&self, verb: &'static str) -> tracing::Span {
        self.gateway.foreground.bump();
        let view = self.gateway.view();
        tracing::debug_span!(
            "replicated",
            verb,
            node = %self.gateway.me,
            zone = view.zone(self.gateway.me).unwrap_or(""),
            epoch = %view.epoch(),
        )
    }
}

#[async_trait]
impl BlobStore for Replicated {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        let span = self.span("find_missing");
        find_missing::find_missing(&self.gateway, digests, lease)
            .instrument(span)
            .await
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        let span = self.span("size_of");
        size_of::size_of(&self.gateway, blob).instrument(span).await
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        let span = self.span("get");
        get::get(&self.gateway, digest, range)
            .instrument(span)
            .await
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        let span = self.span("get_batch");
        get_batch::get_batch(&self.gateway, digests)
            .instrument(span)
            .await
    }

    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        let span = self.span("get_frames");
        get::get(&self.gateway, digest, ByteRange::ALL)
            .instrument(span)
            .await
    }

    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        let span = self.span("get_frames_batch");
        get_batch::get_batch(&self.gateway, digests)
            .instrument(span)
            .await
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        let span = self.span("put");
        small_cluster::put(&self.gateway, digest)
            .instrument(span)
            .await
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        self.put_leased(blobs, Lease::WHOLE).await
    }

    async fn put_leased(&self, blobs: Vec<Verified>, lease: Lease) -> Vec<Result<(), Error>> {
        let span = self.span("put_batch");
        small_cluster::put_batch(&self.gateway, blobs, lease)
            .instrument(span)
            .await
    }

    async fn find_copies(&self, digests: &[Digest], lease: Lease) -> Result<Copies, Error> {
        let finding = find_missing::copies::find_copies(&self.gateway, digests, lease);
        Ok(finding.instrument(self.span("find_copies")).await)
    }

    /// Fewer than a write quorum of other nodes have been silent for the last seconds.
    fn reaches_every_quorum(&self) -> bool {
        let view = self.gateway.view();
        let members = view.state().members.keys().copied();
        let peers = members.filter(|node| *node != self.gateway.me);
        self.gateway.liveness.count_unheard(peers) < view.write_quorum()
    }

    async fn check_writable(&self, space: Keyspace) -> Result<(), Error> {
        let span = self.span("check_writable");
        writable::check_writable(&self.gateway, space)
            .instrument(span)
            .await
    }
}

/// These do not call `Self::span`, which would count them as client requests.
#[async_trait]
impl ClusterBlobs for Replicated {
    async fn mark(&self, blobs: &[Digest], pass: u32) -> Result<MarkOutcome, Error> {
        Ok(mark::mark(&self.gateway, blobs, pass).await)
    }

    async fn presence(&self, blobs: BTreeSet<Digest>) -> Presence {
        presence::presence(&self.gateway, blobs).await
    }

    async fn locate(&self, blob: Digest) -> Vec<CopyStatus> {
        presence::locate(&self.gateway, blob).await
    }

    async fn check_copies(&self, stored: Digest, read: bool) -> Vec<CopyStatus> {
        let mut copies = presence::locate(&self.gateway, stored).await;
        if read {
            presence::verify(&self.gateway, stored, &mut copies).await;
        }
        copies
    }

    async fn stored_as(&self, _: &[Digest]) -> Result<HashMap<Digest, Arc<ChunkList>>, Error> {
        Ok(HashMap::new())
    }

    async fn peek(&self, blob: Digest) -> Result<BlobStream, Error> {
        peek::peek(&self.gateway, blob).await
    }

    async fn peek_whole(&self, blob: Digest) -> Result<Bytes, Error> {
        peek::peek_whole(&self.gateway, blob).await
    }

    async fn peek_batch(&self, blobs: &[Digest]) -> HashMap<Digest, Bytes> {
        peek::peek_batch(&self.gateway, blobs).await
    }

    async fn peek_frames_batch(&self, blobs: &[Digest]) -> HashMap<Digest, Vec<Frame>> {
        peek::peek_frames_batch(&self.gateway, blobs).await
    }
}
