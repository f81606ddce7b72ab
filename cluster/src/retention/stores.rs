//! The stores of all nodes, as retention asks them: which blobs are lost, how long others have
//! been idle, and to keep some.
//!
//! Nothing here counts as a use of a blob: retention would keep for ever what nobody wants.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::sync::watch;

use crate::{
    Digest, Error, NodeId,
    blob::{BlobStore, BlobStream, Inventory, Lease, SMALL_BLOB_BYTES, collect},
    peer::{EpochFenced, Peers},
    placement::view::View,
};

/// Nodes asked at once.
const ASKED_AT_ONCE: usize = 16;

/// Views of a question, each newer than the one before, until it is given up.
const VIEWS: usize = 3;

/// The stores of this node and of all others.
pub(super) struct Stores {
    pub(super) me: NodeId,
    pub(super) local: Arc<dyn Inventory>,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) view: watch::Receiver<Arc<View>>,
}

/// Presence and idle time of some blobs, over all nodes.
#[derive(Default, Debug)]
pub(super) struct Found {
    /// Blobs that no node has.
    pub(super) lost: BTreeSet<Digest>,
    /// Seconds since the last use of others, on the node that used them last.
    pub(super) idle: HashMap<Digest, u32>,
    /// Nodes that did not answer. They may hold what is in neither.
    pub(super) silent: BTreeSet<NodeId>,
}

/// Outcome of marking blobs on all nodes.
#[derive(Default, Debug)]
pub(super) struct Marked {
    /// Blobs that none of the nodes which have answered holds.
    pub(super) absent: Vec<Digest>,
    /// Nodes that have not answered, each with the reason.
    pub(super) missed: BTreeMap<NodeId, Error>,
}

impl Stores {
    /// Looks for blobs on all nodes that may hold them. Any doubt counts as being there.
    ///
    /// Copies move meanwhile, but one way only: an owner fetches, and whoever is no owner
    /// drops what all owners hold. So the others are asked first and the owners last. The
    /// tempting alternative, to ask everybody at once, misses a copy that moves from a node
    /// which answers late to one that has answered.
    ///
    /// Each node answers at the epoch of the question: under another one others are owners,
    /// and copies move elsewhere.
    pub(super) async fn find(&self, blobs: BTreeSet<Digest>) -> Found {
        let view = self.view.borrow().clone();
        let owners = |blob| view.live_owners(blob).collect::<Vec<_>>();
        let blobs = blobs.into_iter().filter(|blob| !blob.is_empty_blob());
        // Nobody can speak for a blob without owners.
        let blobs = blobs.filter(|blob| view.live_owners(*blob).next().is_some());
        let mut found = Found::default();
        // Nearly all are there, and need no second question.
        let lacked = self.lacked(&view, blobs.collect(), owners, &mut found);
        let lacked = lacked.await;
        let others = |blob| further_holders(&view, blob);
        let lacked = self.lacked(&view, lacked, others, &mut found).await;
        let lacked = self.lacked(&view, lacked, owners, &mut found).await;
        found.lost = lacked.into_iter().collect();
        found
    }

    /// Returns those of the blobs that each of these nodes has answered to lack, and notes what
    /// is found of the others.
    async fn lacked(
        &self,
        view: &View,
        mut blobs: Vec<Digest>,
        by: impl Fn(Digest) -> Vec<NodeId>,
        found: &mut Found,
    ) -> Vec<Digest> {
        let asking = questions(&blobs, by).into_iter();
        let asking = asking.map(|(node, asked)| async move {
            let answer = self.idle(view, node, &asked).await;
            (node, asked, answer)
        });
        let mut answers = stream::iter(asking).buffer_unordered(ASKED_AT_ONCE);
        let mut in_doubt = HashSet::new();
        while let Some((node, asked, answer)) = answers.next().await {
            let answer = answer.unwrap_or_else(|error| {
                tracing::debug!(%node, %error, "a node did not say which blobs it lacks");
                found.silent.insert(node);
                in_doubt.extend(asked.iter().copied());
                Vec::new()
            });
            for (blob, idle) in asked.into_iter().zip(answer) {
                if let Some(seconds) = idle {
                    let least = found.idle.entry(blob).or_insert(seconds);
                    *least = seconds.min(*least);
                }
            }
        }
        drop(answers);
        blobs.retain(|blob| !found.idle.contains_key(blob) && !in_doubt.contains(blob));
        blobs
    }

    /// Asks a node for the idle time of blobs, at the epoch of this view.
    pub(super) async fn idle(
        &self,
        view: &View,
        node: NodeId,
        blobs: &[Digest],
    ) -> Result<Vec<Option<u32>>, Error> {
        if node != self.me {
            return self.peers.idle(node, view.epoch(), blobs).await;
        }
        let own = EpochFenced::new(node, &self.local, &self.view, view.epoch());
        own.idle(blobs).await
    }

    /// Has every node that holds some of the blobs keep them until a later pass has ended: in
    /// one message to each owner, and one to each other node for what an owner lacks. For that
    /// the owners are asked again in the end, since copies move: see [`Self::find`].
    pub(super) async fn keep(&self, blobs: &[Digest], pass: u32) -> Marked {
        for _ in 1..VIEWS {
            let view = self.view.borrow().clone();
            let marked = self.keep_once(&view, blobs, pass).await;
            let is_stale = |error: &Error| matches!(error, Error::StaleEpoch { .. });
            if !marked.missed.values().any(is_stale) {
                return marked;
            }
            // A newer epoch has begun, and this node hears of it in a moment.
            let mut views = self.view.clone();
            views.mark_unchanged();
            let changed = views.changed();
            drop(tokio::time::timeout(std::time::Duration::from_secs(1), changed).await);
        }
        let view = self.view.borrow().clone();
        self.keep_once(&view, blobs, pass).await
    }

    async fn keep_once(&self, view: &View, blobs: &[Digest], pass: u32) -> Marked {
        let mut marked = Marked::default();
        let owners = |blob| view.live_owners(blob).collect::<Vec<_>>();
        let mut holders: HashMap<Digest, usize> = HashMap::new();
        self.mark(
            view,
            questions(blobs, owners),
            pass,
            &mut holders,
            &mut marked,
        )
        .await;
        let lacks_copies = |blob: &&Digest| {
            let count = holders.get(blob).copied().unwrap_or(0);
            count < view.live_owners(**blob).count()
        };
        let scattered: Vec<_> = blobs.iter().filter(lacks_copies).copied().collect();
        let others = |blob| further_holders(view, blob);
        self.mark(
            view,
            questions(&scattered, others),
            pass,
            &mut holders,
            &mut marked,
        )
        .await;
        let mut again = questions(&scattered, owners);
        again.retain(|owner, _| !marked.missed.contains_key(owner));
        self.mark(view, again, pass, &mut holders, &mut marked)
            .await;
        let is_absent = |blob: &&Digest| !holders.contains_key(*blob);
        marked.absent = scattered.iter().filter(is_absent).copied().collect();
        marked
    }

    async fn mark(
        &self,
        view: &View,
        questions: BTreeMap<NodeId, Vec<Digest>>,
        pass: u32,
        holders: &mut HashMap<Digest, usize>,
        marked: &mut Marked,
    ) {
        let asking = questions.into_iter().map(|(node, asked)| async move {
            let lease = Lease::kept(pass);
            let answer = match node == self.me {
                true => {
                    let own = EpochFenced::new(node, &self.local, &self.view, view.epoch());
                    own.find_missing(&asked, lease).await
                }
                false => {
                    let store = self.peers.store(node, view.epoch());
                    store.find_missing(&asked, lease).await
                }
            };
            (node, asked, answer)
        });
        let mut answers = stream::iter(asking).buffer_unordered(ASKED_AT_ONCE);
        while let Some((node, asked, answer)) = answers.next().await {
            match answer {
                Ok(missing) => {
                    let mut missing = missing.into_iter().peekable();
                    let held = (0..).zip(asked);
                    let held = held.filter(|(index, _)| missing.next_if_eq(index).is_none());
                    held.for_each(|(_, blob)| *holders.entry(blob).or_default() += 1);
                }
                Err(error) => drop(marked.missed.insert(node, error)),
            }
        }
    }

    /// Reads whole blobs from their owners, the nearest first. What no owner gives is left out.
    pub(super) async fn read(&self, blobs: &[Digest]) -> HashMap<Digest, Bytes> {
        let view = self.view.borrow().clone();
        let mut read = HashMap::new();
        for turn in 0..view.replicas() {
            let source = |blob: Digest| {
                let mut owners: Vec<_> = view.live_owners(blob).collect();
                owners.sort_by_key(|owner| *owner != self.me);
                owners.get(turn).copied().into_iter().collect::<Vec<_>>()
            };
            let missing = blobs.iter().filter(|blob| !read.contains_key(*blob));
            let missing: Vec<_> = missing.copied().collect();
            for (node, asked) in questions(&missing, source) {
                self.read_from(node, &asked, &mut read).await;
            }
        }
        read
    }

    /// Opens a blob on the first node that has it, owners first.
    pub(super) async fn open(&self, blob: Digest) -> Result<BlobStream, Error> {
        self.first(blob, |node| self.open_on(node, blob)).await
    }

    /// Reads a whole blob from the first node that gives it, owners first. Not found means that
    /// every node which may hold it has answered.
    pub(super) async fn read_anywhere(&self, blob: Digest) -> Result<Bytes, Error> {
        let read = |node| async move { collect(self.open_on(node, blob).await?).await };
        self.first(blob, read).await
    }

    /// The first success with a node that may hold a blob, or the last failure.
    async fn first<T, F>(&self, blob: Digest, with: impl Fn(NodeId) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let view = self.view.borrow().clone();
        let mut holders: Vec<_> = view.live_owners(blob).collect();
        holders.sort_by_key(|owner| *owner != self.me);
        holders.extend(further_holders(&view, blob));
        let mut last = Error::NotFound(blob);
        for node in holders {
            match with(node).await {
                Ok(done) => return Ok(done),
                Err(Error::NotFound(_)) => {}
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn open_on(&self, node: NodeId, blob: Digest) -> Result<BlobStream, Error> {
        match node == self.me {
            true => self.local.read(blob).await,
            false => self.peers.read(node, blob).await,
        }
    }

    async fn read_from(&self, node: NodeId, blobs: &[Digest], read: &mut HashMap<Digest, Bytes>) {
        let (small, large): (Vec<Digest>, Vec<Digest>) =
            blobs.iter().partition(|blob| blob.size <= SMALL_BLOB_BYTES);
        // One blob more than fits is no more than twice as much.
        for batch in small.chunk_by(batches(SMALL_BLOB_BYTES)) {
            let answers = match node == self.me {
                true => self.local.read_batch(batch).await,
                false => {
                    let answers = self.peers.read_batch(node, batch).await;
                    answers.unwrap_or_default()
                }
            };
            let answers = batch.iter().zip(answers);
            read.extend(answers.filter_map(|(blob, bytes)| Some((*blob, bytes.ok()?))));
        }
        for blob in large {
            let Ok(stream) = self.open_on(node, blob).await else {
                continue;
            };
            if let Ok(bytes) = collect(stream).await {
                read.insert(blob, bytes);
            }
        }
    }
}

/// Splits a list where the next blob would make a batch of more than so many bytes.
pub(super) fn batches(limit: u64) -> impl FnMut(&Digest, &Digest) -> bool {
    let mut sum = 0;
    move |last, next| {
        sum += last.size;
        let fits = sum + next.size <= limit;
        if !fits {
            sum = 0;
        }
        fits
    }
}

/// The blobs that each node is to be asked for.
fn questions(
    blobs: &[Digest],
    by: impl Fn(Digest) -> Vec<NodeId>,
) -> BTreeMap<NodeId, Vec<Digest>> {
    let mut questions: BTreeMap<NodeId, Vec<Digest>> = BTreeMap::new();
    for blob in blobs {
        for node in by(*blob) {
            questions.entry(node).or_default().push(*blob);
        }
    }
    questions
}

/// Members that may hold a blob beside its owners.
pub(super) fn further_holders(view: &View, blob: Digest) -> Vec<NodeId> {
    let holders = view.holders(blob);
    [holders.former, holders.stand_ins].concat()
}
