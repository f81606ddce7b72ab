//! Calls between nodes: the seam between replication and the network.
//!
//! The store of a peer is a [`BlobStore`] like the own one; beside it stands what only
//! repair and operators ask. A node rejects a write under an epoch older than its own
//! ([`Error::StaleEpoch`]), so that no write slips behind a finished handoff
//! (`epoch_fence`).
//!
//! Every call is bounded in time by the implementation (`deadline`): silence becomes
//! [`Error::Unreachable`].

mod batch;
mod call;
pub mod client;
mod coalesce;
#[doc(hidden)]
pub mod codec;
pub(crate) mod deadline;
pub mod dial;
mod epoch_fence;
mod foreground;
pub mod identity;
#[doc(hidden)]
pub mod link;
mod remote_store;
mod repair_service;
mod results;
pub mod server;
#[cfg(test)]
mod tests;
pub mod trace_context;

#[doc(hidden)]
pub use codec::check_in::check_in_answer;
#[doc(hidden)]
pub use codec::check_in::check_in_message;
#[doc(hidden)]
pub use codec::report::report_of;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use weir_core::{
    Digest, Epoch, Error, Keyspace, NodeId, SlotSet,
    blob::{
        BlobStore, BlobStream, Frame, FrameStream, Held, Listing, OfferVerdict, SlotQuery,
        Summaries, Verified, Version, plain_frames, plain_frames_batch, verify_stream,
    },
    types::key::ActionKey,
};
use weir_state::{
    ResultFilter,
    action_records::{ResultEvent, ResultPage},
};

pub(crate) use epoch_fence::EpochFenced;
pub use foreground::Foreground;
#[doc(hidden)]
pub use weir_core::report::Usage;
pub use weir_core::report::{
    Census, CertificateReport, CompressionRatio, RepairReport, Report, ScrubReport, StoreUsage,
    Traffic, VolumeState,
};

#[doc(hidden)]
pub use weir_net::http2;

/// Client interface to the other nodes of the cluster.
#[async_trait]
pub trait Peers: Send + Sync + 'static {
    /// The store of a node, for requests under this epoch. Each of its verbs is one call.
    fn store(&self, node: NodeId, epoch: Epoch) -> Arc<dyn BlobStore>;

    /// As [`BlobStore::put_batch`] on the store of a node, with each blob also as frames, which
    /// the network carries instead. Needs cluster version 7.
    async fn put_compressed(
        &self,
        to: NodeId,
        epoch: Epoch,
        blobs: Vec<(Verified, Vec<Frame>)>,
    ) -> Vec<Result<(), Error>> {
        let blobs = blobs.into_iter().map(|(blob, _)| blob).collect();
        self.store(to, epoch).put_batch(blobs).await
    }

    /// As [`weir_core::blob::Inventory::idle`], in one message. Answered only by a
    /// node that is at this epoch: no copy has moved for another one there.
    /// On the wire it is `MissingReplica`.
    async fn idle(
        &self,
        to: NodeId,
        epoch: Epoch,
        digests: &[Digest],
    ) -> Result<Vec<Option<u32>>, Error>;

    /// As [`weir_core::blob::Inventory::newest_result`]. Answered only by a node that is at this
    /// epoch: under a newer one, others may have a newer record.
    async fn newest_result(
        &self,
        to: NodeId,
        epoch: Epoch,
        space: Keyspace,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error>;

    /// As [`Self::newest_result`], but the node may first store `record`, if that has a later version
    /// than all that it holds. It then returns `record`, which is durable.
    async fn propose_result(
        &self,
        to: NodeId,
        epoch: Epoch,
        action: ActionKey,
        record: Verified,
    ) -> Result<Option<Verified>, Error> {
        let space = record.digest().space;
        self.newest_result(to, epoch, space, action).await
    }

    /// As [`action_records::find`](weir_state::action_records::find).
    async fn find_results(
        &self,
        to: NodeId,
        filter: &ResultFilter,
        after: Option<ActionKey>,
    ) -> Result<ResultPage, Error>;

    /// Events of an action's result on a node ([`weir_state::action_records::ResultEvents`]).
    async fn result_events(&self, to: NodeId, action: ActionKey)
    -> Result<Vec<ResultEvent>, Error>;

    /// Fetches a node's report on itself.
    async fn report(&self, to: NodeId) -> Result<Report, Error>;

    /// Fetches the summaries of some slots of a node, the others given as empty;
    /// `None` if nothing has changed since the version `known`. Answered only from
    /// `epoch` on: after it, no write under an older epoch reaches that node
    /// (`epoch_fence`).
    async fn summaries(
        &self,
        to: NodeId,
        epoch: Epoch,
        slots: &SlotSet,
        known: Option<Version>,
    ) -> Result<Option<Summaries>, Error>;

    /// Lists the blobs of some slots of a node, except for the parts of which the
    /// asker holds the same. As [`Self::summaries`], answered only from `epoch` on.
    async fn list(&self, to: NodeId, epoch: Epoch, slots: &[SlotQuery]) -> Result<Listing, Error>;

    /// Offers an owner blobs that this node holds; one verdict for each.
    /// The owner fetches those that it wants.
    async fn offer(
        &self,
        to: NodeId,
        epoch: Epoch,
        blobs: &[Held],
    ) -> Result<Vec<OfferVerdict>, Error>;

    /// As [`weir_core::blob::Inventory::read`]. Frames travel as they are stored, and are
    /// decompressed here: a damaged one is [`Error::Corrupt`].
    async fn read(&self, to: NodeId, digest: Digest) -> Result<BlobStream, Error>;

    /// As [`weir_core::blob::Inventory::read_batch`], in one message: one answer for each
    /// digest, or the error of the whole call. Frames travel as for [`Self::read`].
    async fn read_batch(
        &self,
        to: NodeId,
        digests: &[Digest],
    ) -> Result<Vec<Result<Bytes, Error>>, Error>;

    /// As [`Self::read`], but compressed frames stay compressed, and are not checked.
    async fn read_frames(&self, to: NodeId, digest: Digest) -> Result<FrameStream, Error> {
        self.read(to, digest).await.map(plain_frames)
    }

    /// The same for [`Self::read_batch`].
    async fn read_frames_batch(
        &self,
        to: NodeId,
        digests: &[Digest],
    ) -> Result<Vec<Result<Vec<Frame>, Error>>, Error> {
        self.read_batch(to, digests).await.map(plain_frames_batch)
    }

    /// Has a node verify its stored copy of a blob. A damaged one is [`Error::Corrupt`].
    #[doc(hidden)]
    async fn verify(&self, to: NodeId, digest: Digest) -> Result<(), Error> {
        verify_stream(digest, self.read(to, digest).await?).await
    }

    /// Starts a scrub of all copies on a node.
    async fn scrub(&self, to: NodeId) -> Result<(), Error>;
}
