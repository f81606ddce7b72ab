//! Applies the cluster's purges to this node's store, and reports when their data has been erased.
//!
//! Applying and erasing are separate tasks, so that a long erasure does not delay the next purge
//! from taking effect.

mod abandoned_searches;
mod chunk_lists;

use std::{future::pending, mem, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use weir_core::{
    NodeId,
    background::{self, Task},
    task::spawn,
};
use weir_metadata::{BlobPurges, ClusterState, Command, Response, consensus::Consensus};
use weir_replication::{chunking::Chunked, peer::Peers};

pub(super) use self::chunk_lists::ChunkLists;
use weir_admin::purges::chunk_search::{ChunkSearch, SearchError};

use weir_store::LocalStore;

use self::chunk_lists::ErasedChunks;

/// Pause before the report of an erasure is proposed again.
const REPORT_RETRY: Duration = Duration::from_secs(1);

/// Pause before an erasure that failed is tried again.
const ERASE_RETRY: Duration = Duration::from_secs(30);

/// Pause before a search for chunks that failed is tried again.
const SEARCH_RETRY: Duration = Duration::from_secs(5);

/// Interval at which the leases of the lists of purged chunks are renewed.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the purge tasks. The purges in the cached cluster state are applied before this returns,
/// so that the node never serves their blobs, even without a quorum.
pub(super) fn start(
    me: NodeId,
    store: Arc<LocalStore>,
    consensus: Arc<dyn Consensus>,
    lists: ChunkLists,
    chunked: Chunked,
    search: ChunkSearch,
    peers: Arc<dyn Peers>,
) {
    let has_old_blobs = store.report().blobs > 0;
    let known = consensus.state().borrow().blob_purges.clone();
    let chunks = known
        .chunk_erasure()
        .and_then(|erasure| lists.saved(erasure));
    let was_serving = set_purges(&store, &chunked, &known, chunks.as_ref());
    let (due, numbers) = watch::channel(known.latest());
    // The cached state is on the same volume as the blobs: if it says that they were erased, they
    // were, even on a volume that was restored from a snapshot.
    let erased = known.erased_by(me);
    let follower = Follower {
        is_due: was_serving || known.list().keys().any(|purge| purge.number > erased),
        store: Arc::clone(&store),
        chunked,
        lists: lists.clone(),
        purges: known,
        chunks,
    };
    spawn(follower.run(consensus.state(), due));
    background::spawn("purge-lists", |task| {
        maintain_lists(Arc::clone(&consensus), lists, task)
    });
    background::spawn("purge-removals", |task| {
        follow_removals(me, search.clone(), task)
    });
    spawn(abandoned_searches::watch(me, search.clone(), peers));
    let search = has_old_blobs.then_some(search);
    background::spawn("purge-erasure", |task| {
        erase(me, store, consensus, numbers, search, task)
    });
}

/// Passes changes of the purges on to the store.
struct Follower {
    store: Arc<LocalStore>,
    chunked: Chunked,
    lists: ChunkLists,
    /// The purges that were last passed to the store.
    purges: BlobPurges,
    chunks: Option<ErasedChunks>,
    /// `true` if there is something new to erase.
    is_due: bool,
}

impl Follower {
    /// Follows changes of the purges. Sends the latest purge number to `due` once the store knows
    /// everything that it must erase for that purge.
    async fn run(
        mut self,
        mut states: watch::Receiver<Arc<ClusterState>>,
        due: watch::Sender<u64>,
    ) {
        loop {
            let loaded = self.chunks.as_ref().map(|chunks| chunks.erasure);
            let missing = self
                .purges
                .chunk_erasure()
                .filter(|erasure| Some(*erasure) != loaded);
            if self.is_due && missing.is_none() {
                self.is_due = false;
                due.send_replace(self.purges.latest());
            }
            let changed = async {
                let state = states.wait_for(|state| state.blob_purges != self.purges);
                state.await.ok().map(|state| state.blob_purges.clone())
            };
            let fetched = async {
                match missing {
                    Some(erasure) => self.lists.fetch(erasure).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                // A list whose erasure has ended must not be applied.
                biased;
                purges = changed => match purges {
                    Some(purges) => self.apply(purges),
                    None => return,
                },
                chunks = fetched => {
                    self.is_due |= set_purges(&self.store, &self.chunked, &self.purges, Some(&chunks));
                    self.chunks = Some(chunks);
                }
            }
        }
    }

    fn apply(&mut self, purges: BlobPurges) {
        let old = self.purges.list();
        let new = purges.list();
        // An erasure that was extended still covers the chunks of its earlier list.
        let first = purges.chunk_erasure().map(|erasure| erasure.first);
        let ended = self
            .chunks
            .take_if(|chunks| Some(chunks.erasure.first) != first);
        if old != new || ended.is_some() {
            set_purges(&self.store, &self.chunked, &purges, self.chunks.as_ref());
        }
        self.is_due |= new
            .iter()
            .any(|(purge, hashes)| old.get(purge) != Some(hashes));
        self.purges = purges;
    }
}

/// Protects the lists of purged chunks from eviction.
async fn maintain_lists(consensus: Arc<dyn Consensus>, lists: ChunkLists, task: Task) {
    let mut states = consensus.state();
    let mut all = None;
    loop {
        let has_new_list = |state: &Arc<ClusterState>| state.blob_purges.purged_chunks() != all;
        if timeout(UPKEEP_INTERVAL, states.wait_for(has_new_list))
            .await
            .is_ok_and(|result| result.is_err())
        {
            return;
        }
        let purges = states.borrow().blob_purges.clone();
        let erasure = purges.chunk_erasure();
        all = purges.purged_chunks();
        if let Err(error) = task
            .run(lists.renew(erasure.map(|erasure| erasure.list), all))
            .await
        {
            tracing::warn!(%error, "cannot renew a list of purged chunks; will retry");
        }
    }
}

/// Erases purged blobs from the disk whenever a purge is due, and reports that to the cluster.
/// `search` is given if the store already had blobs at startup.
async fn erase(
    me: NodeId,
    store: Arc<LocalStore>,
    consensus: Arc<dyn Consensus>,
    mut numbers: watch::Receiver<u64>,
    mut search: Option<ChunkSearch>,
    task: Task,
) {
    while numbers.changed().await.is_ok() {
        let number = *numbers.borrow_and_update();
        if let Err(error) = task.run(store.erase_purged()).await {
            tracing::warn!(%error, "cannot erase purged blobs from the disk; will retry");
            sleep(ERASE_RETRY).await;
            numbers.mark_changed();
            continue;
        }
        if let Some(pending) = &search {
            let repeated = task.run(repeat_missed_purge(me, pending)).await;
            if let Err(error) = &repeated {
                tracing::warn!(%error, "cannot erase the chunks of purged blobs; will retry");
                sleep(SEARCH_RETRY).await;
                numbers.mark_changed();
                continue;
            }
            search = None;
            if matches!(repeated, Ok(true)) {
                // The erasure is reported when the repeated purge is complete.
                continue;
            }
        }
        tracing::info!(purge = number, "purged blobs are erased from the disk");
        // A later erasure reports this one as well.
        while numbers.has_changed().is_ok_and(|is_due| !is_due) {
            match consensus
                .propose(Command::BlobsErased { id: me, number })
                .await
            {
                Ok(Response::Done { .. }) => break,
                outcome => tracing::debug!(?outcome, "cannot report an erasure; will retry"),
            }
            sleep(REPORT_RETRY).await;
        }
    }
}

/// Sees to it that a purge is repeated which a removed member had missed. Every node waits for
/// that, so that it can take over if it becomes the leader.
async fn follow_removals(me: NodeId, search: ChunkSearch, task: Task) {
    let mut states = search.consensus.state();
    let mut last = states.borrow_and_update().clone();
    while states.changed().await.is_ok() {
        let before = mem::replace(&mut last, states.borrow_and_update().clone());
        let mut members = before.members.keys().copied();
        let removed = members.find(|id| {
            !last.members.contains_key(id) && before.blob_purges.missed_by(*id).is_some()
        });
        let Some(node) = removed else { continue };
        // A repeated purge has a new number.
        let missed = before.blob_purges.missed_by(node);
        while states.borrow().blob_purges.missed_by(node) == missed {
            if search.consensus.roles().leader == Some(me) {
                match task.run(repeat_missed_purge(node, &search)).await {
                    Ok(_) => break,
                    Err(error) => {
                        tracing::warn!(%error, "cannot erase the chunks of purged blobs; will retry");
                    }
                }
            }
            sleep(SEARCH_RETRY).await;
        }
    }
}

/// Repeats a purge whose chunks the cluster erased before `node` was a member. A new search is
/// needed, because other blobs may have started to use those chunks. Returns `true` if a purge was
/// repeated.
async fn repeat_missed_purge(node: NodeId, search: &ChunkSearch) -> Result<bool, SearchError> {
    search.consensus.barrier().await?;
    let missed = search
        .consensus
        .state()
        .borrow()
        .blob_purges
        .missed_by(node);
    let Some((purge, hashes)) = missed else {
        return Ok(false);
    };
    tracing::info!(%node, "a node may have brought back chunks of purged blobs: purging them again");
    search
        .purge(&[hashes], &Default::default(), purge.at)
        .await
        .map(|_| true)
}

/// Passes the purged hashes to the store and the chunking layer. Returns `true` if the store was
/// serving any of them.
fn set_purges(
    store: &LocalStore,
    chunked: &Chunked,
    purges: &BlobPurges,
    chunks: Option<&ErasedChunks>,
) -> bool {
    let chunks = chunks
        .map(|chunks| Arc::clone(&chunks.hashes))
        .unwrap_or_default();
    chunked.set_erased_chunks(Arc::clone(&chunks));
    let blobs = purges.hashes().map(|hash| hash.0);
    store.set_purges(blobs.chain(chunks.iter().copied()).collect())
}
