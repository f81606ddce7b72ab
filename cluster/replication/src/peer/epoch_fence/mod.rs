//! The epoch fence, with which a node rejects calls that rely on an outdated epoch.
//!
//! A quorum of W copies only protects a blob if those copies can be found again. A new epoch
//! assigns some blobs to new owners, which fetch them from the other nodes (the handoff). Once
//! every owner has finished, the older epochs end, and readers no longer look where only those
//! epochs placed a blob. A gateway that has not seen the new epoch would still count its quorum
//! partly or wholly among the former owners, and the blobs that it acknowledged would be lost. Two
//! rules prevent that:
//!
//! 1. A node only lists its blobs once it has reached the caller's epoch.
//! 2. From then on it confirms no copy under an older epoch, unless it still owns the blob. It
//!    confirms no record of the action cache at all, because a majority of the former owners may be
//!    a minority of the new ones, which a lookup can miss.
//!
//! So every copy that counts is either on an owner in the newest placement, or existed before its
//! node listed its blobs for the handoff. A quorum never depends on a placement that is no longer
//! read.
//!
//! The second rule is checked after the copy has been stored. The tempting alternative, checking
//! beforehand, would miss an epoch that starts during the disk write. The node's summary for that
//! epoch would then omit an acknowledged blob. A caller that is rejected ([`Error::StaleEpoch`])
//! switches to the newer view, and retries on the nodes in that view.
//!
//! A write under an epoch that this node has not seen yet is served after a short wait. That is
//! safe because its sender knows the newer placement, and this node has not yet listed its blobs
//! for that epoch's handoff.
//!
//! A read may return a copy under any epoch, since a copy is valid wherever it is found. But a miss
//! under an older epoch proves nothing: the blob may have moved to nodes that the reader does not
//! know.
//!
//! This is the only fence. The peer service (`server`), the node's own gateway (`replication`) and
//! the test double of the network all access a store through it.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch;
use weir_core::{
    BlobHash, Digest, Epoch, Error, Keyspace, NodeId,
    blob::{
        BlobStore, BlobStream, ByteRange, CheckedFrame, Frame, FrameStream, Held, Inventory, Lease,
        Listing, OfferVerdict, Put, SlotQuery, Summaries, Upload, Verified, Version, listing,
    },
    types::key::{ActionKey, BlobKind},
};
use weir_metadata::{
    action_records::version_of,
    placement::view::{self, View},
};

/// Maximum time to wait for this node's view to reach the newer epoch of a request.
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's store, wrapped in the epoch checks for the requests of one epoch.
pub(crate) struct EpochFenced<S: ?Sized> {
    fence: Fence,
    pub(crate) store: Arc<S>,
}

/// The epoch of a request, and the view of the node that serves it.
#[derive(Clone)]
struct Fence {
    node: NodeId,
    view: watch::Receiver<Arc<View>>,
    epoch: Epoch,
}

impl Fence {
    /// Rejects the request if its epoch is older than the node's.
    fn check_epoch(&self) -> Result<(), Error> {
        let theirs = self.epoch;
        let ours = self.view.borrow().epoch();
        if theirs < ours {
            Err(Error::StaleEpoch { theirs, ours })
        } else {
            Ok(())
        }
    }

    /// Applies [`Self::check_epoch`] to the outcome of a read.
    fn check_read<T>(&self, read: Result<T, Error>) -> Result<T, Error> {
        if let Err(Error::NotFound(_)) = read {
            self.check_epoch()?;
        }
        read
    }

    fn check_reads<T>(&self, reads: Vec<Result<T, Error>>) -> Vec<Result<T, Error>> {
        reads
            .into_iter()
            .map(|result| self.check_read(result))
            .collect()
    }

    /// Rejects the confirmation of copies under an older epoch, unless the node still owns all of
    /// the blobs and none of them is a record of the action cache.
    fn check_copies(&self, digests: &[Digest]) -> Result<(), Error> {
        let view = self.view.borrow();
        let theirs = self.epoch;
        let ours = view.epoch();
        let counts = |digest: &Digest| {
            digest.space.kind != BlobKind::ActionResult && view.owns(self.node, *digest)
        };
        if theirs < ours && !digests.iter().all(counts) {
            return Err(Error::StaleEpoch { theirs, ours });
        }
        Ok(())
    }

    /// Waits until the node has reached the request's epoch. Returns `false` on timeout.
    async fn is_reached(&self) -> bool {
        let mut views = self.view.clone();
        view::at_least(&mut views, self.epoch, VIEW_TIMEOUT).await
    }

    /// Rejects an older epoch, and waits briefly for a newer one. The request is served even if
    /// that wait times out, because the sender has the newer placement.
    async fn admit(&self) -> Result<(), Error> {
        self.check_epoch()?;
        if !self.is_reached().await {
            tracing::debug!(epoch = %self.epoch, "serving a request from an epoch that this node has not reached");
        }
        Ok(())
    }

    /// Waits until the node has reached the request's epoch, and fails on timeout. The node must
    /// not list its blobs before then.
    async fn reach(&self) -> Result<(), Error> {
        if self.is_reached().await {
            return Ok(());
        }
        let node = self.node;
        let ours = self.view.borrow().epoch();
        Err(Error::Internal(format!(
            "node {node} is still at epoch {ours}"
        )))
    }
}

impl<S: ?Sized> EpochFenced<S> {
    /// Wraps the store of `node` for requests under `epoch`. `view` is that node's view.
    pub(crate) fn new(
        node: NodeId,
        store: &Arc<S>,
        view: &watch::Receiver<Arc<View>>,
        epoch: Epoch,
    ) -> Self {
        Self {
            fence: Fence {
                node,
                view: view.clone(),
                epoch,
            },
            store: Arc::clone(store),
        }
    }
}

#[async_trait]
impl<S: BlobStore + ?Sized> BlobStore for EpochFenced<S> {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        self.fence.admit().await?;
        let missing = self.store.find_missing(digests, lease).await?;
        self.fence.check_copies(digests)?;
        Ok(missing)
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        let size = self.store.size_of(blob).await?;
        if size.is_none() {
            self.fence.check_epoch()?;
        }
        Ok(size)
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        self.fence.check_read(self.store.get(digest, range).await)
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        self.fence.check_reads(self.store.get_batch(digests).await)
    }

    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        self.fence.check_read(self.store.get_frames(digest).await)
    }

    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        self.fence
            .check_reads(self.store.get_frames_batch(digests).await)
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        self.fence.admit().await?;
        let Put::Upload(inner) = self.store.put(digest).await? else {
            self.fence.check_copies(&[digest])?;
            return Ok(Put::Present);
        };
        Ok(Put::Upload(Box::new(FencedUpload {
            fence: self.fence.clone(),
            digest,
            inner,
        })))
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        self.put_leased(blobs, Lease::WHOLE).await
    }

    async fn put_leased(&self, blobs: Vec<Verified>, lease: Lease) -> Vec<Result<(), Error>> {
        let digests: Vec<_> = blobs.iter().map(Verified::digest).collect();
        let stored = async {
            self.fence.admit().await?;
            let results = self.store.put_leased(blobs, lease).await;
            self.fence.check_copies(&digests)?;
            Ok(results)
        };
        let rejected = |error| vec![Err(error); digests.len()];
        stored.await.unwrap_or_else(rejected)
    }
}

struct FencedUpload {
    fence: Fence,
    digest: Digest,
    inner: Box<dyn Upload>,
}

#[async_trait]
impl Upload for FencedUpload {
    async fn write(&mut self, buffer: Bytes) -> Result<(), Error> {
        self.inner.write(buffer).await
    }

    async fn write_frame(&mut self, frame: CheckedFrame) -> Result<(), Error> {
        self.inner.write_frame(frame).await
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        // Check before committing too, to avoid writing a copy that would not count.
        self.fence.check_copies(&[self.digest])?;
        self.inner.commit().await?;
        self.fence.check_copies(&[self.digest])
    }
}

/// Fenced access to a node's inventory, mainly for repair on other nodes.
impl<S: Inventory + ?Sized> EpochFenced<S> {
    /// Like [`Inventory::idle`]. The epoch is checked afterwards, because a copy that a newer epoch
    /// moved away in the meantime would be reported missing.
    pub(crate) async fn idle(&self, digests: &[Digest]) -> Result<Vec<Option<u32>>, Error> {
        self.fence.reach().await?;
        let idle = self.store.idle(digests).await?;
        self.fence.check_epoch()?;
        Ok(idle)
    }

    /// Like [`Inventory::newest_result`]. As in [`Self::idle`], the epoch is checked afterwards.
    pub(crate) async fn newest_result(
        &self,
        space: Keyspace,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error> {
        self.fence.reach().await?;
        let newest = self.store.newest_result(space, action).await?;
        self.fence.check_epoch()?;
        Ok(newest)
    }

    /// Implements [`Peers::propose_result`](super::Peers::propose_result). An error while storing
    /// the record is ignored, because the write that follows reports it.
    pub(crate) async fn propose_result(
        &self,
        action: ActionKey,
        record: Verified,
    ) -> Result<Option<Verified>, Error> {
        let space = record.digest().space;
        let newest = self.newest_result(space, action).await?;
        if !replaces(&record, space, action, newest.as_ref()) {
            return Ok(newest);
        }
        Ok(match self.put_batch(vec![record.clone()]).await.pop() {
            Some(Ok(())) => Some(record),
            _ => newest,
        })
    }

    /// Returns the summaries of all slots, or `None` if nothing has changed since the version
    /// `known`.
    pub(crate) async fn summaries(
        &self,
        known: Option<Version>,
    ) -> Result<Option<Summaries>, Error> {
        self.fence.reach().await?;
        let is_known = known == Some(self.store.version());
        Ok((!is_known).then(|| self.store.summaries()))
    }

    /// Lists the blobs in those parts of the slots whose summaries differ from the caller's.
    pub(crate) async fn list(&self, slots: &[SlotQuery]) -> Result<Listing, Error> {
        self.fence.reach().await?;
        let numbers: Vec<_> = slots.iter().map(|query| query.slot).collect();
        Ok(listing::answer(slots, self.store.list(&numbers).await?))
    }

    /// Returns a verdict on each blob that another node offers to this node as an owner.
    pub(crate) async fn check_offer(&self, offered: &[Held]) -> Result<Vec<OfferVerdict>, Error> {
        self.fence.reach().await?;
        self.fence.check_epoch()?;
        let here = self.store.hold(offered).await;
        let verdict = |(blob, here)| {
            if here {
                OfferVerdict::Holds
            } else if self.store.declines(blob) {
                OfferVerdict::Declines
            } else {
                OfferVerdict::Wants
            }
        };
        Ok(offered.iter().zip(here).map(verdict).collect())
    }
}

/// Returns `true` if `proposal` is a record of the action with a later version than `newest`.
pub(super) fn replaces(
    proposal: &Verified,
    space: Keyspace,
    action: ActionKey,
    newest: Option<&Verified>,
) -> bool {
    let digest = proposal.digest();
    digest.space == space
        && digest.hash.starts_with(&action.0)
        && newest.is_none_or(|newest| version_of(&newest.digest()) < version_of(&digest))
}

#[cfg(test)]
mod tests;
