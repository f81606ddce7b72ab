//! Replication: sends a gateway's reads and writes to the nodes that own each blob.
//!
//! ```text
//!             view (members, placement, epoch)
//!               │
//!   caller ──► operation ──┬──► local store   (if this node is an owner)
//!                          ├──► a peer's store
//!                          └──► a peer's store
//! ```
//!
//! The local store and the peers' stores are used in the same way, behind the same epoch fence. The
//! fence rejects a copy that arrives after a new epoch has moved the blob to other owners. Each
//! operation has its own function and file, and the policy modules ([`quorum`], `read_order`,
//! [`candidates`]) are pure. Invariants:
//!
//! - A write succeeds when W owners or fallback replicas have stored the blob durably, in min(W,
//!   zones) zones or in all zones that have live nodes ([`quorum`]).
//! - A read only returns NOT_FOUND if every node that could hold the blob has reported it missing,
//!   and none is at a newer epoch ([`candidates::absence`]).
//! - An operation uses one view throughout. It only switches to a newer one after
//!   [`Error::StaleEpoch`], which names the required epoch (`epoch_retry`).
//! - A write that started in a cluster of fewer than W nodes is checked again when it finishes,
//!   since other nodes may have joined (`small_cluster`).
//! - Bytes are neither spooled nor hashed here; the owners do that.
//! - A single-node cluster has none of this overhead.
//!
//! | operation | stragglers | on failure | on cancellation |
//! |---|---|---|---|
//! | `put` | finish after the response; dropped when too far behind | a fallback replica takes over if everything sent is still buffered | uploads are aborted |
//! | `put_batch` | finish after the response | a fallback replica is sent the blobs | the batch continues |
//! | `find_missing` | finish after the response (they renew leases) | the spare owners, and the next node in ring order, are queried | as stragglers |
//! | `find_copies` | as `find_missing`, but not waited for once each blob was seen | as `find_missing` | as stragglers |
//! | `size_of` | dropped | all other possible holders are queried | all are dropped |
//! | `get`, `get_batch`, also of frames | dropped | the next candidate is queried, from the current offset | all are dropped |
//! | `mark` | awaited | the node is reported as unreached | all are dropped; marks stay |
//! | `presence`, `locate`, `check_copies` | awaited | the node's blobs are indeterminate | all are dropped |
//! | `peek`, `peek_whole`, `peek_batch` | none: one node at a time | the next node is queried | dropped |

mod calls;
pub mod candidates;
mod compression;
mod copies;
mod epoch_retry;
mod fan_out;
mod find_missing;
mod framing;
mod gateway_state;
mod get;
mod get_batch;
mod hedging;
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
pub(crate) mod read_order;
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
use weir_core::{
    BlobHash, Digest, Error, Keyspace, NodeId,
    blob::{
        BlobStore, BlobStream, ByteRange, ChunkList, ClusterBlobs, Copies, CopyStatus, Frame,
        FrameStream, Inventory, Lease, MarkOutcome, Presence, Put, Verified,
    },
    memory,
};
use weir_metadata::placement::view::View;

use crate::peer::{Foreground, Peers};

/// Maximum number of blob bytes in one message between nodes. This is half of what a peer accepts,
/// which leaves space for digests and framing.
pub const MESSAGE_BYTES: u64 = 4 << 20;
/// Memory budget for uploads whose slowest owners finish after the response. When it is exhausted,
/// the remaining copies are left to repair.
const FINISHING_BYTES: usize = 64 << 20;
/// Maximum number of queued missing-replica reports. Further ones are dropped, because repair
/// eventually compares all blobs anyway.
const MAX_MISSING_NOTES: usize = 4_096;

/// The lowest layer of [`ClusterBlobs`], which stores whole blobs on their owners. Clones share all
/// state.
#[derive(Clone)]
pub struct Replicated {
    gateway: Arc<GatewayState>,
}

/// A report that an owner does not have a blob that it should hold, as observed by a read or write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MissingReplica {
    pub owner: NodeId,
    pub digest: Digest,
}

impl Replicated {
    /// Creates the gateway of node `me`, whose local store is `local`.
    #[must_use]
    pub fn new(
        me: NodeId,
        local: Arc<dyn Inventory>,
        peers: Arc<dyn Peers>,
        view: watch::Receiver<Arc<View>>,
    ) -> Self {
        let (missing_sender, missing_receiver) = mpsc::channel(MAX_MISSING_NOTES);
        Self {
            gateway: Arc::new(GatewayState {
                me,
                local,
                peers,
                view,
                hedging: hedging::Hedging::default(),
                latencies: Latencies::default(),
                liveness: Liveness::default(),
                spares: Arc::default(),
                foreground: Foreground::default(),
                in_flight: Mutex::default(),
                finishing: Arc::new(Semaphore::new(memory::scaled(FINISHING_BYTES).max(8 << 20))),
                compressors: compression::permits(),
                chunk_searches: Arc::default(),
                missing_sender,
                missing_receiver: Mutex::new(Some(missing_receiver)),
            }),
        }
    }

    pub(crate) fn chunk_searches(&self) -> &Arc<()> {
        &self.gateway.chunk_searches
    }

    /// Returns the view that the next request will use.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.gateway.view()
    }

    /// Takes the queue of missing-replica reports for repair, or returns `None` if it was already
    /// taken. Until it is taken, the first few thousand reports are queued and later ones are
    /// dropped.
    #[must_use]
    pub fn take_lacking(&self) -> Option<mpsc::Receiver<MissingReplica>> {
        self.gateway.missing_receiver.lock().take()
    }

    /// Returns this node's counter of client requests, which repair uses to yield to clients.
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

    /// Returns `true` if the peers that have not responded in the last few seconds are too few to
    /// form a write quorum.
    fn reaches_every_quorum(&self) -> bool {
        let view = self.gateway.view();
        let members = view.state().members.keys().copied();
        let peers = members.filter(|node| *node != self.gateway.me);
        self.gateway.liveness.count_unresponsive(peers) < view.write_quorum()
    }

    async fn check_writable(&self, space: Keyspace) -> Result<(), Error> {
        let span = self.span("check_writable");
        writable::check_writable(&self.gateway, space)
            .instrument(span)
            .await
    }
}

/// These methods do not call `Self::span`, which would count them as client requests.
#[async_trait]
impl ClusterBlobs for Replicated {
    async fn mark(&self, blobs: &[Digest], pass: u32) -> Result<MarkOutcome, Error> {
        Ok(mark::mark(&self.gateway, blobs, pass).await)
    }

    async fn presence(&self, blobs: BTreeSet<Digest>) -> Presence {
        presence::presence(&self.gateway, blobs).await
    }

    async fn locate(&self, blob: Digest) -> Vec<CopyStatus> {
        let copies = copies::check(&self.gateway, &[blob], false).await;
        copies.into_iter().flatten().collect()
    }

    async fn check_copies(&self, stored: &[Digest], read: bool) -> Vec<Vec<CopyStatus>> {
        copies::check(&self.gateway, stored, read).await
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
