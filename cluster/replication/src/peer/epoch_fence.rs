//! Epoch fence: a node rejects calls that count on an epoch which is over.
//!
//! A quorum of W copies protects a blob only if they are found again. A new epoch names
//! other owners for some blobs. They fetch what they lack from all other nodes (the
//! handoff), and once each has marked its own the older epochs end, and nobody looks for
//! a blob where only those had put it. A gateway that has not heard of the new epoch
//! would go on counting its quorum among the former owners, or partly there, and what it
//! acknowledges then would be lost. Two rules keep it from that:
//!
//! 1. A node says what it holds only from the asker's epoch on.
//! 2. From then on it vouches for no copy under an older epoch, unless it still owns
//!    the blob.
//!
//! So each copy that counts is either on an owner of the newest placement, or was there
//! before its node answered in the handoff, which therefore has seen it. A quorum never
//! rests on a placement that nobody reads any more.
//!
//! The second rule is checked once the copy is there. The tempting check beforehand
//! would miss an epoch that begins while the disk is written, and then the summary that
//! this node gives at that epoch lacks a blob which was acknowledged. Whoever is refused
//! ([`Error::StaleEpoch`]) takes the newer view, and asks the nodes that it names.
//!
//! A write under an epoch that this node has not seen yet is served after a short wait:
//! its sender knows the newer placement, and no handoff of that epoch has an answer from
//! here.
//!
//! A read gets a copy under any epoch, since a copy is good wherever it is found. But a miss under
//! an older epoch proves nothing: the blob may have moved to nodes that the reader does not know.
//!
//! There is no other fence: peers (`server`), the node's own gateway (`replication`) and
//! the tests' double of the network all use a store through this one.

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
    types::key::ActionKey,
};
use weir_state::{
    action_records::version_of,
    placement::view::{self, View},
};

/// Wait for this node's view if a request comes under a newer epoch.
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);

/// The store of a node, as it is used under an epoch.
pub(crate) struct EpochFenced<S: ?Sized> {
    fence: Fence,
    pub(crate) store: Arc<S>,
}

/// The epoch of a request, and the view of the node that it is made to.
#[derive(Clone)]
struct Fence {
    node: NodeId,
    view: watch::Receiver<Arc<View>>,
    epoch: Epoch,
}

impl Fence {
    /// Rejects an epoch that is older than the node's.
    fn check_epoch(&self) -> Result<(), Error> {
        let (theirs, ours) = (self.epoch, self.view.borrow().epoch());
        match theirs < ours {
            true => Err(Error::StaleEpoch { theirs, ours }),
            false => Ok(()),
        }
    }

    /// Rejects a miss under an older epoch. Nodes before version 1.2 read without an epoch.
    fn check_miss(&self) -> Result<(), Error> {
        match self.epoch {
            Epoch(0) => Ok(()),
            _ => self.check_epoch(),
        }
    }

    /// Applies [`Self::check_miss`] to the outcome of a read.
    fn check_read<T>(&self, read: Result<T, Error>) -> Result<T, Error> {
        if let Err(Error::NotFound(_)) = read {
            self.check_miss()?;
        }
        read
    }

    fn check_reads<T>(&self, reads: Vec<Result<T, Error>>) -> Vec<Result<T, Error>> {
        reads.into_iter().map(|it| self.check_read(it)).collect()
    }

    /// Refuses to vouch for copies of an older epoch where the node does not own all of
    /// the blobs any more.
    fn check_copies(&self, digests: &[Digest]) -> Result<(), Error> {
        let view = self.view.borrow();
        let (theirs, ours) = (self.epoch, view.epoch());
        let owned = |digest: &Digest| view.owns(self.node, *digest);
        if theirs < ours && !digests.iter().all(owned) {
            return Err(Error::StaleEpoch { theirs, ours });
        }
        Ok(())
    }

    /// Waits until the node is at the epoch of the request; `false` if it is not in
    /// time.
    async fn is_reached(&self) -> bool {
        let mut views = self.view.clone();
        view::at_least(&mut views, self.epoch, VIEW_TIMEOUT).await
    }

    /// Rejects an older epoch. A newer one is served also if the node does not see it in
    /// time: the sender knows better.
    async fn admit(&self) -> Result<(), Error> {
        self.check_epoch()?;
        if !self.is_reached().await {
            tracing::debug!(epoch = %self.epoch, "served under an epoch not seen here yet");
        }
        Ok(())
    }

    /// Refuses to say what the node holds before it is at the epoch of the request.
    async fn reach(&self) -> Result<(), Error> {
        if self.is_reached().await {
            return Ok(());
        }
        let (node, ours) = (self.node, self.view.borrow().epoch());
        Err(Error::Internal(format!(
            "node {node} is still at epoch {ours}"
        )))
    }
}

impl<S: ?Sized> EpochFenced<S> {
    /// The store of `node`, whose view this is, for requests of an epoch.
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
            self.fence.check_miss()?;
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
            let answers = self.store.put_leased(blobs, lease).await;
            self.fence.check_copies(&digests)?;
            Ok(answers)
        };
        let refused = |error| vec![Err(error); digests.len()];
        stored.await.unwrap_or_else(refused)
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
        // Spares the disk a copy that would not count.
        self.fence.check_copies(&[self.digest])?;
        self.inner.commit().await?;
        self.fence.check_copies(&[self.digest])
    }
}

/// Inventory of a node, as the repair of others reads it.
impl<S: Inventory + ?Sized> EpochFenced<S> {
    /// As [`Inventory::idle`]. The epochs are compared after that: a copy that a newer
    /// one had handed on meanwhile would be missed.
    pub(crate) async fn idle(&self, digests: &[Digest]) -> Result<Vec<Option<u32>>, Error> {
        self.fence.reach().await?;
        let idle = self.store.idle(digests).await?;
        self.fence.check_epoch()?;
        Ok(idle)
    }

    /// As [`Inventory::newest_result`]. The epochs are compared after that, as for
    /// [`Self::idle`].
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

    /// As [`Peers::propose_result`](super::Peers::propose_result). If the record cannot be stored,
    /// the write that follows reports why.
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

    /// Summaries of all slots; `None` if nothing has changed since the version `known`.
    pub(crate) async fn summaries(
        &self,
        known: Option<Version>,
    ) -> Result<Option<Summaries>, Error> {
        self.fence.reach().await?;
        let is_known = known == Some(self.store.version());
        Ok((!is_known).then(|| self.store.summaries()))
    }

    /// Lists the blobs of parts of slots that differ from the asker's.
    pub(crate) async fn list(&self, slots: &[SlotQuery]) -> Result<Listing, Error> {
        self.fence.reach().await?;
        let numbers: Vec<_> = slots.iter().map(|asked| asked.slot).collect();
        Ok(listing::answer(slots, self.store.list(&numbers).await?))
    }

    /// Gives a verdict on each blob that another node offers to this one, an owner.
    pub(crate) async fn check_offer(&self, offered: &[Held]) -> Result<Vec<OfferVerdict>, Error> {
        self.fence.reach().await?;
        self.fence.check_epoch()?;
        let here = self.store.hold(offered).await;
        let verdict = |(blob, here)| match here {
            true => OfferVerdict::Holds,
            false if self.store.declines(blob) => OfferVerdict::Declines,
            false => OfferVerdict::Wants,
        };
        Ok(offered.iter().zip(here).map(verdict).collect())
    }
}

/// `true` if `proposal` is a record of the action with a later version than `newest`.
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
