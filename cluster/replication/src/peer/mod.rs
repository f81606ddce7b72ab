//! Calls between nodes: the interface between replication and the network.
//!
//! A peer's store is a [`BlobStore`] like the local one, with additional calls for repair and
//! operators. A node rejects a write under an epoch older than its own ([`Error::StaleEpoch`]), so
//! that a finished handoff cannot miss it (`epoch_fence`).
//!
//! Implementations enforce a deadline on every call (`deadline`), and report a timeout as
//! [`Error::Unreachable`].

mod batch;
mod call;
pub mod client;
mod coalesce;
pub mod codec;
pub(crate) mod deadline;
pub mod dial;
mod epoch_fence;
mod foreground;
mod heartbeats;
pub mod identity;
pub mod link;
mod remote_store;
mod repair_service;
mod results;
pub mod server;
#[cfg(test)]
mod tests;
pub mod trace_context;
pub(crate) mod write_probe;

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use weir_core::{
    Digest, Epoch, Error, Keyspace, NodeId, SlotSet,
    blob::{
        BlobStore, BlobStream, Frame, FrameStream, Held, Listing, OfferVerdict, ScanPage,
        SlotQuery, Summaries, Verified, Version, plain_frames, plain_frames_batch, verify_stream,
    },
    report::Report,
    types::key::ActionKey,
};
use weir_metadata::{
    ResultFilter,
    action_records::{ResultEvent, ResultPage},
};

pub use codec::check_in::{check_in_answer, check_in_message};
pub(crate) use epoch_fence::EpochFenced;
pub use foreground::Foreground;

/// Client interface to the other nodes of the cluster.
#[async_trait]
pub trait Peers: Send + Sync + 'static {
    /// Returns the store of `node`, for requests under `epoch`. Each of its operations is one call.
    fn store(&self, node: NodeId, epoch: Epoch) -> Arc<dyn BlobStore>;

    /// Like [`BlobStore::put_batch`] on a node's store, but each blob comes with compressed frames,
    /// which are sent instead of its bytes.
    async fn put_compressed(
        &self,
        to: NodeId,
        epoch: Epoch,
        blobs: Vec<(Verified, Vec<Frame>)>,
    ) -> Vec<Result<(), Error>> {
        let blobs = blobs.into_iter().map(|(blob, _)| blob).collect();
        self.store(to, epoch).put_batch(blobs).await
    }

    /// Calls [`weir_core::blob::Inventory::idle`] on a node, in one message. The node only responds
    /// if it is at exactly `epoch`, so that no other epoch can have moved its copies. The RPC is
    /// called `Lacking`.
    async fn idle(
        &self,
        to: NodeId,
        epoch: Epoch,
        digests: &[Digest],
    ) -> Result<Vec<Option<u32>>, Error>;

    /// Calls [`weir_core::blob::Inventory::newest_result`] on a node. The node only responds if it
    /// is at exactly `epoch`, because under a newer one other nodes may have a newer record.
    async fn newest_result(
        &self,
        to: NodeId,
        epoch: Epoch,
        space: Keyspace,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error>;

    /// Like [`Self::newest_result`], but the node may first store `record`, if that is newer than
    /// all versions it holds. In that case `record` is durable, and is returned.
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

    /// Calls [`action_records::find`](weir_metadata::action_records::find) on a node.
    async fn find_results(
        &self,
        to: NodeId,
        filter: &ResultFilter,
        after: Option<ActionKey>,
    ) -> Result<ResultPage, Error>;

    /// Fetches the events that a node has recorded for an action's result
    /// ([`weir_metadata::action_records::ResultEvents`]).
    async fn result_events(&self, to: NodeId, action: ActionKey)
    -> Result<Vec<ResultEvent>, Error>;

    /// Fetches a node's status report.
    async fn report(&self, to: NodeId) -> Result<Report, Error>;

    /// Checks that a node responds on a new connection. A changed firewall rule, DNS record or
    /// certificate does not affect the connections that are already open.
    async fn probe(&self, to: NodeId) -> Result<(), Error> {
        self.report(to).await.map(drop)
    }

    /// Fetches a node's summaries of `slots`; all other slots are returned as empty. Returns `None`
    /// if nothing has changed since the version `known`. The node only responds once it has reached
    /// `epoch`, after which it rejects writes under older epochs (`epoch_fence`).
    async fn summaries(
        &self,
        to: NodeId,
        epoch: Epoch,
        slots: &SlotSet,
        known: Option<Version>,
    ) -> Result<Option<Summaries>, Error>;

    /// Like [`Self::summaries`], but also exchanges the cluster uptime. The node has followed
    /// `uptime` when it responds with its own.
    async fn summaries_and_uptime(
        &self,
        to: NodeId,
        epoch: Epoch,
        slots: &SlotSet,
        known: Option<Version>,
        _uptime: u32,
    ) -> Result<(Option<Summaries>, u32), Error> {
        Ok((self.summaries(to, epoch, slots, known).await?, 0))
    }

    /// Lists a node's blobs in some slots, omitting the parts in which the caller holds the same
    /// blobs. As with [`Self::summaries`], the node only responds once it has reached `epoch`.
    async fn list(&self, to: NodeId, epoch: Epoch, slots: &[SlotQuery]) -> Result<Listing, Error>;

    /// Lists a page of a node's small blobs in disk order. A node that cannot returns no blobs.
    async fn scan(&self, _to: NodeId, _slots: &SlotSet, _position: u64) -> Result<ScanPage, Error> {
        Ok(ScanPage::default())
    }

    /// Offers blobs that this node holds to an owner, and returns its verdict on each. The owner
    /// later fetches the blobs that it wants.
    async fn offer(
        &self,
        to: NodeId,
        epoch: Epoch,
        blobs: &[Held],
    ) -> Result<Vec<OfferVerdict>, Error>;

    /// Calls [`weir_core::blob::Inventory::read`] on a node. Frames are sent as stored and
    /// decompressed locally, and a damaged one is reported as [`Error::Corrupt`].
    async fn read(&self, to: NodeId, digest: Digest) -> Result<BlobStream, Error>;

    /// Calls [`weir_core::blob::Inventory::read_batch`] on a node, in one message. Returns a result
    /// for each digest, unless the whole call fails. Frames are handled as in [`Self::read`].
    async fn read_batch(
        &self,
        to: NodeId,
        digests: &[Digest],
    ) -> Result<Vec<Result<Bytes, Error>>, Error>;

    /// Like [`Self::read`], but returns the stored frames without decompressing or verifying them.
    async fn read_frames(&self, to: NodeId, digest: Digest) -> Result<FrameStream, Error> {
        self.read(to, digest).await.map(plain_frames)
    }

    /// Like [`Self::read_batch`], but returns the stored frames without decompressing or verifying
    /// them.
    async fn read_frames_batch(
        &self,
        to: NodeId,
        digests: &[Digest],
    ) -> Result<Vec<Result<Vec<Frame>, Error>>, Error> {
        self.read_batch(to, digests).await.map(plain_frames_batch)
    }

    /// Makes a node verify its stored copy of a blob. A damaged copy is reported as
    /// [`Error::Corrupt`].
    async fn verify(&self, to: NodeId, digest: Digest) -> Result<(), Error> {
        verify_stream(digest, self.read(to, digest).await?).await
    }

    /// Like [`Self::verify`] for each of many small blobs.
    async fn verify_batch(
        &self,
        to: NodeId,
        digests: &[Digest],
    ) -> Result<Vec<Result<(), Error>>, Error> {
        Ok(verify_each(self, to, digests).await)
    }

    /// Starts a scrub of all copies on a node.
    async fn scrub(&self, to: NodeId) -> Result<(), Error>;
}

/// Makes a node verify blobs with one call for each.
async fn verify_each(
    peers: &(impl Peers + ?Sized),
    to: NodeId,
    digests: &[Digest],
) -> Vec<Result<(), Error>> {
    use futures::StreamExt;
    const MAX_CONCURRENT_CALLS: usize = 4;
    let calls = Vec::from_iter(digests.iter().map(|digest| peers.verify(to, *digest)));
    let results = futures::stream::iter(calls).buffered(MAX_CONCURRENT_CALLS);
    results.collect().await
}
