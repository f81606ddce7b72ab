//! An in-process test double of [`Peers`], with fault injection.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use weir_core::{
    BlobHash, Digest, Epoch, Error, Keyspace, NodeId, SlotSet,
    blob::{
        BlobStore, BlobStream, ByteRange, Frame, FrameStream, Held, Inventory, Lease, Listing,
        OfferVerdict, Put, ScanPage, SlotQuery, Summaries, Upload, Verified, Version, plain_frames,
    },
    report::Report,
    testing::MemoryStore,
    types::key::ActionKey,
};
use weir_metadata::{
    ResultFilter,
    action_records::{self, ResultEvent, ResultPage},
    placement::view::View,
};

use crate::peer::{
    EpochFenced, Peers,
    codec::inventory::{pack_each, pack_held, pack_slots, pack_summaries, unpack_summaries},
    deadline::{LOOKUP_DEADLINE, REPAIR_DEADLINE, STEP_DEADLINE, with_deadline},
};

/// The faults injected into one node. They all apply simultaneously.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Faults {
    /// The node rejects every call immediately.
    pub down: bool,
    /// The node never responds.
    pub silent: bool,
    /// Delay added to each response of the node.
    pub delay: Duration,
    /// Additional delay of every call except status reports, as on a busy node.
    pub busy: Duration,
    /// Delay before the node accepts or returns each buffer of a stream.
    pub buffer_delay: Duration,
    /// Number of bytes after which a stream breaks, in either direction.
    pub breaks_after: Option<u64>,
    /// Number of bytes after which a read ends early, without an error.
    pub ends_after: Option<u64>,
    /// The node reports its copy as damaged whenever it is read.
    pub corrupt: bool,
    /// The node executes each request, but the response is lost.
    pub loses_answers: bool,
    /// The Unix time that the node reports as its clock.
    pub clock: u64,
}

/// The kinds of calls between nodes, which tests can count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Verb {
    FindMissing,
    Lacking,
    NewestResult,
    FindResults,
    SizeOf,
    Get,
    GetBatch,
    Put,
    PutBatch,
    Report,
    Summaries,
    List,
    Offer,
    Read,
    ReadBatch,
}

impl Verb {
    /// Returns the deadline that the real peer client applies to this kind of call.
    fn deadline(self) -> Duration {
        match self {
            Self::FindMissing | Self::Get | Self::GetBatch | Self::Put | Self::PutBatch => {
                STEP_DEADLINE
            }
            Self::List | Self::Read | Self::ReadBatch => REPAIR_DEADLINE,
            Self::Lacking
            | Self::NewestResult
            | Self::FindResults
            | Self::SizeOf
            | Self::Report
            | Self::Summaries
            | Self::Offer => LOOKUP_DEADLINE,
        }
    }
}

/// Peers that access other nodes' stores directly, each behind its epoch fence. Clones share all
/// state.
#[derive(Clone)]
pub struct FaultyPeers {
    stores: Arc<BTreeMap<NodeId, Arc<dyn Inventory>>>,
    // A blocking mutex: held for map operations only, never across an await.
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    views: BTreeMap<NodeId, watch::Receiver<Arc<View>>>,
    faults: BTreeMap<NodeId, Faults>,
    calls: BTreeMap<(NodeId, Verb), u64>,
    repair_bytes: u64,
    offers: BTreeMap<NodeId, mpsc::Sender<Digest>>,
}

impl FaultyPeers {
    /// Creates fault-free peers with the given stores, all of which use `view`.
    #[must_use]
    pub fn new(stores: &BTreeMap<NodeId, MemoryStore>, view: &watch::Receiver<Arc<View>>) -> Self {
        let shared = |(id, store): (&NodeId, &MemoryStore)| {
            (*id, Arc::new(store.clone()) as Arc<dyn Inventory>)
        };
        Self::over(stores.iter().map(shared).collect(), view)
    }

    /// Like [`Self::new`], but accepts any store implementation.
    #[must_use]
    pub fn over(
        stores: BTreeMap<NodeId, Arc<dyn Inventory>>,
        view: &watch::Receiver<Arc<View>>,
    ) -> Self {
        let state = State {
            views: stores.keys().map(|node| (*node, view.clone())).collect(),
            ..State::default()
        };
        Self {
            stores: Arc::new(stores),
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Replaces a node's faults. The change also affects streams in progress.
    pub fn set(&self, node: NodeId, faults: Faults) {
        self.state.lock().faults.insert(node, faults);
    }

    /// Gives a node its own view.
    pub fn set_view(&self, node: NodeId, view: watch::Receiver<Arc<View>>) {
        self.state.lock().views.insert(node, view);
    }

    /// Sets the channel on which a node's repair receives the blobs that others offer it.
    pub fn set_offers(&self, node: NodeId, offers: mpsc::Sender<Digest>) {
        self.state.lock().offers.insert(node, offers);
    }

    /// Clears the faults of every node.
    pub fn heal(&self) {
        self.state.lock().faults.clear();
    }

    /// Returns the number of `verb` calls to `node` since creation or the last
    /// [`Self::reset_calls`].
    #[must_use]
    pub fn calls(&self, node: NodeId, verb: Verb) -> u64 {
        self.state
            .lock()
            .calls
            .get(&(node, verb))
            .copied()
            .unwrap_or(0)
    }

    /// Returns the encoded size of all summaries, lists and offers since creation or the last
    /// [`Self::reset_calls`].
    #[must_use]
    pub fn repair_bytes(&self) -> u64 {
        self.state.lock().repair_bytes
    }

    pub fn reset_calls(&self) {
        let mut state = self.state.lock();
        state.calls.clear();
        state.repair_bytes = 0;
    }

    fn count_bytes(&self, request: usize, response: usize) {
        self.state.lock().repair_bytes += (request + response) as u64;
    }

    fn faults(&self, node: NodeId) -> Faults {
        self.state
            .lock()
            .faults
            .get(&node)
            .copied()
            .unwrap_or_default()
    }

    /// Counts a call, applies the faults, and returns the node's store.
    async fn call(
        &self,
        node: NodeId,
        verb: Verb,
        epoch: Epoch,
    ) -> Result<EpochFenced<dyn Inventory>, Error> {
        *self.state.lock().calls.entry((node, verb)).or_default() += 1;
        let busy = match verb {
            Verb::Report => Duration::ZERO,
            _ => self.faults(node).busy,
        };
        self.apply_faults(node, verb, busy).await?;
        let view = self.state.lock().views.get(&node).cloned();
        match (self.stores.get(&node), view) {
            (Some(store), Some(view)) => Ok(EpochFenced::new(node, store, &view, epoch)),
            _ => Err(unreachable_node(node, "unknown")),
        }
    }

    /// Applies the node's faults to one step of a call, and additionally sleeps for `wait`.
    async fn apply_faults(&self, node: NodeId, verb: Verb, wait: Duration) -> Result<(), Error> {
        let step = async {
            tokio::time::sleep(self.faults(node).delay + wait).await;
            if self.faults(node).silent {
                std::future::pending::<()>().await;
            }
            self.alive(node)
        };
        with_deadline(verb.deadline(), node, step).await
    }

    fn alive(&self, node: NodeId) -> Result<(), Error> {
        if self.faults(node).down {
            return Err(unreachable_node(node, "connection refused"));
        }
        Ok(())
    }

    fn respond<T>(&self, node: NodeId, response: T) -> Result<T, Error> {
        self.alive(node)?;
        if self.faults(node).loses_answers {
            return Err(unreachable_node(node, "connection reset"));
        }
        Ok(response)
    }
}

fn unreachable_node(node: NodeId, cause: &str) -> Error {
    let cause = cause.to_owned();
    Error::Unreachable { node, cause }
}

/// A node's store for requests under one epoch, with that node's faults applied.
struct FaultyStore {
    peers: FaultyPeers,
    node: NodeId,
    epoch: Epoch,
}

impl FaultyStore {
    async fn call(&self, verb: Verb) -> Result<EpochFenced<dyn Inventory>, Error> {
        self.peers.call(self.node, verb, self.epoch).await
    }
}

#[async_trait]
impl BlobStore for FaultyStore {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        let store = self.call(Verb::FindMissing).await?;
        let missing = store.find_missing(digests, lease).await?;
        self.peers.respond(self.node, missing)
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        let size = self.call(Verb::SizeOf).await?.size_of(blob).await?;
        self.peers.respond(self.node, size)
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        let inner = self.call(Verb::Get).await?.get(digest, range).await?;
        let frames = self
            .peers
            .stream(self.node, Verb::Get, digest, plain_frames(inner))?;
        Ok(Frame::decompress_stream(digest, frames))
    }

    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        let inner = self.call(Verb::Get).await?.get_frames(digest).await?;
        self.peers.stream(self.node, Verb::Get, digest, inner)
    }

    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        let read = async {
            let store = self.call(Verb::GetBatch).await?;
            let blobs = store.get_frames_batch(digests).await;
            self.peers.batch(self.node, digests, blobs)
        };
        let failed = |error| vec![Err(error); digests.len()];
        read.await.unwrap_or_else(failed)
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        let read = async {
            let blobs = self.call(Verb::GetBatch).await?.get_batch(digests).await;
            self.peers.batch(self.node, digests, blobs)
        };
        let failed = |error| vec![Err(error); digests.len()];
        read.await.unwrap_or_else(failed)
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        let put = self.call(Verb::Put).await?.put(digest).await?;
        Ok(match self.peers.respond(self.node, put)? {
            Put::Present => Put::Present,
            Put::Upload(inner) => Put::Upload(Box::new(FaultyUpload {
                peers: self.peers.clone(),
                node: self.node,
                taken: 0,
                inner,
            })),
        })
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        self.put_leased(blobs, Lease::WHOLE).await
    }

    async fn put_leased(&self, blobs: Vec<Verified>, lease: Lease) -> Vec<Result<(), Error>> {
        let count = blobs.len();
        let stored = async {
            let responses = self
                .call(Verb::PutBatch)
                .await?
                .put_leased(blobs, lease)
                .await;
            self.peers.respond(self.node, responses)
        };
        let failed = |error| vec![Err(error); count];
        stored.await.unwrap_or_else(failed)
    }
}

#[async_trait]
impl Peers for FaultyPeers {
    fn store(&self, node: NodeId, epoch: Epoch) -> Arc<dyn BlobStore> {
        let peers = self.clone();
        Arc::new(FaultyStore { peers, node, epoch })
    }

    async fn idle(
        &self,
        to: NodeId,
        epoch: Epoch,
        digests: &[Digest],
    ) -> Result<Vec<Option<u32>>, Error> {
        let store = self.call(to, Verb::Lacking, epoch).await?;
        self.respond(to, store.idle(digests).await?)
    }

    async fn newest_result(
        &self,
        to: NodeId,
        epoch: Epoch,
        space: Keyspace,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error> {
        let store = self.call(to, Verb::NewestResult, epoch).await?;
        self.respond(to, store.newest_result(space, action).await?)
    }

    async fn propose_result(
        &self,
        to: NodeId,
        epoch: Epoch,
        action: ActionKey,
        record: Verified,
    ) -> Result<Option<Verified>, Error> {
        let store = self.call(to, Verb::NewestResult, epoch).await?;
        self.respond(to, store.propose_result(action, record).await?)
    }

    async fn find_results(
        &self,
        to: NodeId,
        filter: &ResultFilter,
        after: Option<ActionKey>,
    ) -> Result<ResultPage, Error> {
        self.call(to, Verb::FindResults, Epoch::default()).await?;
        let found = action_records::find(&*self.stores[&to], filter, after).await;
        self.respond(to, found?)
    }

    async fn result_events(&self, to: NodeId, _: ActionKey) -> Result<Vec<ResultEvent>, Error> {
        self.respond(to, Vec::new())
    }

    async fn report(&self, to: NodeId) -> Result<Report, Error> {
        self.call(to, Verb::Report, Epoch::default()).await?;
        let report = Report {
            unix_seconds: self.faults(to).clock,
            ..Report::default()
        };
        self.respond(to, report)
    }

    async fn summaries(
        &self,
        to: NodeId,
        epoch: Epoch,
        slots: &SlotSet,
        known: Option<Version>,
    ) -> Result<Option<Summaries>, Error> {
        let store = self.call(to, Verb::Summaries, epoch).await?;
        let request = pack_slots(slots).len();
        let Some(summaries) = store.summaries(known).await? else {
            self.count_bytes(request, 0);
            return self.respond(to, None);
        };
        let (filled, each) = pack_summaries(&summaries, slots);
        self.count_bytes(request, filled.len() + each.len());
        let decoded = unpack_summaries(summaries.version, &filled, &each)?;
        self.respond(to, Some(decoded))
    }

    async fn list(&self, to: NodeId, epoch: Epoch, slots: &[SlotQuery]) -> Result<Listing, Error> {
        let store = self.call(to, Verb::List, epoch).await?;
        let listing = store.list(slots).await?;
        let parts = slots.iter().map(|query| pack_each(&query.parts).len());
        let request = 3 * slots.len() + parts.sum::<usize>();
        let response = held_bytes(&listing.blobs) + pack_each(&listing.summaries).len();
        self.count_bytes(request, response);
        self.respond(to, listing)
    }

    async fn scan(&self, to: NodeId, slots: &SlotSet, position: u64) -> Result<ScanPage, Error> {
        let node = self.call(to, Verb::List, Epoch::default()).await?;
        let page = node.store.scan(slots, position).await?;
        self.count_bytes(pack_slots(slots).len(), held_bytes(&page.blobs));
        self.respond(to, page)
    }

    async fn offer(
        &self,
        to: NodeId,
        epoch: Epoch,
        blobs: &[Held],
    ) -> Result<Vec<OfferVerdict>, Error> {
        let store = self.call(to, Verb::Offer, epoch).await?;
        let verdicts = store.check_offer(blobs).await?;
        self.count_bytes(held_bytes(blobs), blobs.len());
        if let Some(offers) = self.state.lock().offers.get(&to) {
            let wanted = blobs.iter().zip(&verdicts);
            for (blob, _) in wanted.filter(|(_, verdict)| **verdict == OfferVerdict::Wants) {
                let _ = offers.try_send(blob.digest);
            }
        }
        self.respond(to, verdicts)
    }

    async fn read(&self, to: NodeId, digest: Digest) -> Result<BlobStream, Error> {
        let frames = self.read_frames(to, digest).await?;
        Ok(Frame::decompress_stream(digest, frames))
    }

    async fn read_frames(&self, to: NodeId, digest: Digest) -> Result<FrameStream, Error> {
        let node = self.call(to, Verb::Read, Epoch::default()).await?;
        let inner = node.store.read_frames(digest).await?;
        self.stream(to, Verb::Read, digest, inner)
    }

    async fn read_batch(
        &self,
        to: NodeId,
        digests: &[Digest],
    ) -> Result<Vec<Result<Bytes, Error>>, Error> {
        Frame::join_batch(digests, self.read_frames_batch(to, digests).await?).await
    }

    async fn read_frames_batch(
        &self,
        to: NodeId,
        digests: &[Digest],
    ) -> Result<Vec<Result<Vec<Frame>, Error>>, Error> {
        let node = self.call(to, Verb::ReadBatch, Epoch::default()).await?;
        self.batch(to, digests, node.store.read_frames_batch(digests).await)
    }

    async fn scrub(&self, to: NodeId) -> Result<(), Error> {
        self.alive(to)
    }
}

/// Helpers that apply a node's faults to reads.
impl FaultyPeers {
    fn batch<T>(
        &self,
        node: NodeId,
        digests: &[Digest],
        mut blobs: Vec<Result<T, Error>>,
    ) -> Result<Vec<Result<T, Error>>, Error> {
        if self.faults(node).corrupt {
            let corrupt = |digest: &Digest| Err(Error::Corrupt(*digest));
            blobs = digests.iter().map(corrupt).collect();
        }
        self.respond(node, blobs)
    }

    fn stream(
        &self,
        node: NodeId,
        verb: Verb,
        digest: Digest,
        inner: FrameStream,
    ) -> Result<FrameStream, Error> {
        let inner = self.respond(node, inner)?;
        if self.faults(node).corrupt {
            return Ok(stream::iter([Err(Error::Corrupt(digest))]).boxed());
        }
        let state = (self.clone(), inner, 0_u64, false);
        let buffers = stream::unfold(state, move |(peers, mut inner, given, over)| async move {
            if over {
                return None;
            }
            let buffer = inner.next().await?;
            let delay = peers.faults(node).buffer_delay;
            if let Err(error) = peers.apply_faults(node, verb, delay).await {
                return Some((Err(error), (peers, inner, given, true)));
            }
            let faults = peers.faults(node);
            let limit = faults.ends_after.or(faults.breaks_after);
            match (buffer, limit) {
                (Ok(frame), Some(limit)) if given + frame.plain_len() as u64 > limit => {
                    if let Frame::Plain(buffer) = frame
                        && given < limit
                    {
                        let first = Frame::Plain(buffer.slice(..(limit - given) as usize));
                        return Some((Ok(first), (peers, inner, limit, false)));
                    }
                    let broken = unreachable_node(node, "connection reset");
                    let breaks = faults.ends_after.is_none();
                    breaks.then_some((Err(broken), (peers, inner, given, true)))
                }
                (buffer, _) => {
                    let given = given + buffer.as_ref().map_or(0, |frame| frame.plain_len() as u64);
                    Some((buffer, (peers, inner, given, false)))
                }
            }
        });
        Ok(buffers.boxed())
    }
}

struct FaultyUpload {
    peers: FaultyPeers,
    node: NodeId,
    taken: u64,
    inner: Box<dyn Upload>,
}

#[async_trait]
impl Upload for FaultyUpload {
    async fn write(&mut self, buffer: Bytes) -> Result<(), Error> {
        let faults = self.peers.faults(self.node);
        let step = self
            .peers
            .apply_faults(self.node, Verb::Put, faults.buffer_delay);
        step.await?;
        self.taken += buffer.len() as u64;
        if faults.breaks_after.is_some_and(|limit| self.taken > limit) {
            return Err(unreachable_node(self.node, "connection reset"));
        }
        self.inner.write(buffer).await
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        let step = self
            .peers
            .apply_faults(self.node, Verb::Put, Duration::ZERO);
        step.await?;
        self.inner.commit().await?;
        self.peers.respond(self.node, ())
    }
}

/// Returns the encoded size of a list of blobs.
fn held_bytes(blobs: &[Held]) -> usize {
    pack_held(blobs).map_or(0, |held| held.blobs.len() + held.passes.len())
}
