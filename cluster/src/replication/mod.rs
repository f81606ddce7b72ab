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
//! it refuses a copy that comes after a new epoch has begun to which it does not belong.
//! One explicit function for each verb, one file each; the policy beside them
//! ([`quorum`], [`read_order`], [`candidates`]) is pure. Invariants:
//!
//! - a write is OK when W owners or stand-ins have the blob durably, in
//!   min(W, zones) zones, or in those where nodes live ([`quorum`]);
//! - a read says NOT_FOUND only when every node that could hold the blob has
//!   said so ([`candidates::absence`]);
//! - a verb reads one view and keeps to it; only [`Error::StaleEpoch`] makes it
//!   take a newer one, the one that it names;
//! - a write that began in a cluster of fewer nodes than W is checked again when it
//!   is done, since others may have joined (`growth`);
//! - bytes are neither spooled nor hashed here: owners do that;
//! - a node that is alone in its cluster pays nothing for any of this.
//!
//! | verb | stragglers | on failure | on cancel |
//! |---|---|---|---|
//! | `put` | finish behind the answer; dropped when too far behind | a stand-in takes over if all that was sent is still at hand | uploads are aborted |
//! | `put_batch` | finish behind the answer | a stand-in is sent the blobs | the batch goes on |
//! | `find_missing` | finish behind the answer (they renew leases) | the next node in ring order is asked | as stragglers |
//! | `find_copies` | as `find_missing`, but not waited for once each blob was seen | as `find_missing` | as stragglers |
//! | `size_of` | dropped | everybody else who may hold the blob is asked | all are dropped |
//! | `get`, `get_batch` | dropped | the next candidate is asked, from the offset reached | all are dropped |

pub mod candidates;
mod find_missing;
mod get;
mod get_batch;
mod growth;
mod latency;
mod liveness;
mod put;
mod put_batch;
pub mod quorum;
pub mod read_order;
mod replica_writer;
mod shared;
mod shortfall;
mod size_of;
#[cfg(test)]
pub(crate) mod tests;
mod writable;

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use latency::Latencies;
use liveness::Liveness;
use parking_lot::Mutex;
use shared::Shared;
pub(crate) use shortfall::{doubt, shortfall};
use tokio::sync::{Semaphore, mpsc, watch};
use tracing::Instrument;

use crate::{
    BlobHash, Digest, Error, Keyspace, NodeId,
    blob::{BlobStore, BlobStream, ByteRange, Copies, Lease, Put, Verified},
    peer::{Foreground, Peers},
    placement::view::View,
};

/// Number of times that a verb takes a newer view because a node refused its own;
/// epochs change rarely, so that a further change means that something else is
/// wrong.
const REFRESH_LIMIT: usize = 2;

/// Bytes of blobs in one message between nodes: half of what a peer accepts,
/// which leaves room for digests and framing.
pub const MESSAGE_BYTES: u64 = 4 << 20;
/// Bytes held by uploads whose last owners finish behind the answer; beyond it
/// they are left to repair.
const FINISHING_BYTES: usize = 64 << 20;
/// Notes for repair that may wait; beyond it they are dropped, as repair compares
/// everything in time.
const LACKING_LIMIT: usize = 4_096;

/// A [`BlobStore`] over all nodes of the cluster. Clones share everything.
#[derive(Clone)]
pub struct Replicated {
    shared: Arc<Shared>,
}

/// An owner that should hold a blob and, as a read or write has just seen, does
/// not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lacking {
    pub owner: NodeId,
    pub digest: Digest,
}

impl Replicated {
    /// The cluster's blobs as seen from node `me`, whose own store is `local`.
    #[must_use]
    pub fn new(
        me: NodeId,
        local: Arc<dyn BlobStore>,
        peers: Arc<dyn Peers>,
        view: watch::Receiver<Arc<View>>,
    ) -> Self {
        let (lacking, notes) = mpsc::channel(LACKING_LIMIT);
        Self {
            shared: Arc::new(Shared {
                me,
                local,
                peers,
                view,
                latencies: Latencies::default(),
                liveness: Liveness::default(),
                foreground: Foreground::default(),
                in_flight: Mutex::default(),
                finishing: Arc::new(Semaphore::new(FINISHING_BYTES)),
                lacking,
                lacking_notes: Mutex::new(Some(notes)),
            }),
        }
    }

    /// The view that the next request will use.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.shared.view()
    }

    /// Returns the queue of notes for repair; `None` if it was taken before. Unless
    /// it is taken, the first few thousand wait and the rest are dropped.
    #[must_use]
    pub fn take_lacking(&self) -> Option<mpsc::Receiver<Lacking>> {
        self.shared.lacking_notes.lock().take()
    }

    /// Count of client requests on this node, for repair to yield to.
    #[must_use]
    pub fn foreground(&self) -> Foreground {
        self.shared.foreground.clone()
    }

    fn span(&self, verb: &'static str) -> tracing::Span {
        self.shared.foreground.bump();
        let view = self.shared.view();
        tracing::debug_span!(
            "replicated",
            verb,
            node = %self.shared.me,
            zone = view.zone(self.shared.me).unwrap_or(""),
            epoch = %view.epoch(),
        )
    }
}

#[async_trait]
impl BlobStore for Replicated {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        let span = self.span("find_missing");
        find_missing::find_missing(&self.shared, digests, lease)
            .instrument(span)
            .await
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        let span = self.span("size_of");
        size_of::size_of(&self.shared, blob).instrument(span).await
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        let span = self.span("get");
        get::get(&self.shared, digest, range).instrument(span).await
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        let span = self.span("get_batch");
        get_batch::get_batch(&self.shared, digests)
            .instrument(span)
            .await
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        let span = self.span("put");
        growth::put(&self.shared, digest).instrument(span).await
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        let span = self.span("put_batch");
        growth::put_batch(&self.shared, blobs)
            .instrument(span)
            .await
    }

    async fn find_copies(&self, digests: &[Digest], lease: Lease) -> Result<Copies, Error> {
        let finding = find_missing::copies::find_copies(&self.shared, digests, lease);
        Ok(finding.instrument(self.span("find_copies")).await)
    }

    /// Fewer than a write quorum of other nodes have been silent for the last seconds.
    fn reaches_every_quorum(&self) -> bool {
        let view = self.shared.view();
        let members = view.state().members.keys().copied();
        let peers = members.filter(|node| *node != self.shared.me);
        self.shared.liveness.count_unheard(peers) < view.write_quorum()
    }

    async fn check_writable(&self, space: Keyspace) -> Result<(), Error> {
        let span = self.span("check_writable");
        writable::check_writable(&self.shared, space)
            .instrument(span)
            .await
    }
}
