//! Applies the cluster's purges to this node's store, and reports when their bytes are gone.
//!
//! Separate tasks, so that a long erasure does not delay the next purge from taking effect.

mod chunk_lists;

use std::{collections::BTreeSet, future::pending, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use weir_cluster::{
    NodeId,
    raft::Consensus,
    state::{BlobPurges, ClusterState, Command, Response},
    task::spawn,
};

pub(super) use self::chunk_lists::ChunkLists;
use self::chunk_lists::ErasedChunks;
use crate::store::LocalStore;

/// Pause before the report of an erasure is proposed again.
const REPORT_RETRY: Duration = Duration::from_secs(1);

/// Pause before an erasure that failed is tried again.
const ERASE_RETRY: Duration = Duration::from_secs(30);

/// Interval at which the list of an unfinished erasure of chunks is renewed.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Time after which a search for chunks counts as abandoned, so that chunking resumes.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// Applies the purges that this node knows from its disk before it returns, so that the node never
/// serves their blobs, with or without a quorum.
pub(super) fn start(
    me: NodeId,
    store: Arc<LocalStore>,
    consensus: Arc<dyn Consensus>,
    lists: ChunkLists,
) {
    let known = consensus.state().borrow().blob_purges.clone();
    let chunks = known.chunk_erasure().and_then(|it| lists.saved(it));
    let was_serving = store.set_purges(hashes_of(&known, chunks.as_ref()));
    let (due, numbers) = watch::channel(known.latest());
    // The cached state is on the same volume as the blobs: if it says that they were erased, they
    // were, even on a volume that was restored from a snapshot.
    let erased = known.erased_by(me);
    let follower = Follower {
        is_due: was_serving || known.list().keys().any(|purge| purge.number > erased),
        store: Arc::clone(&store),
        lists: lists.clone(),
        purges: known,
        chunks,
    };
    spawn(follower.run(consensus.state(), due));
    spawn(keep_up(Arc::clone(&consensus), lists));
    spawn(erase(me, store, consensus, numbers));
}

/// Passes changes of the purges on to the store.
struct Follower {
    store: Arc<LocalStore>,
    lists: ChunkLists,
    /// What the store has been given.
    purges: BlobPurges,
    chunks: Option<ErasedChunks>,
    /// `true` if there is something new to erase.
    is_due: bool,
}

impl Follower {
    /// Sends the latest number to `due` when the store knows all that it has to erase for it.
    async fn run(
        mut self,
        mut states: watch::Receiver<Arc<ClusterState>>,
        due: watch::Sender<u64>,
    ) {
        loop {
            let loaded = self.chunks.as_ref().map(|chunks| chunks.erasure);
            let missing = self.purges.chunk_erasure().filter(|it| Some(*it) != loaded);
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
                    self.is_due |= self.store.set_purges(hashes_of(&self.purges, Some(&chunks)));
                    self.chunks = Some(chunks);
                }
            }
        }
    }

    fn apply(&mut self, purges: BlobPurges) {
        let (old, new) = (self.purges.list(), purges.list());
        // An erasure that was extended still covers the chunks of its earlier list.
        let first = purges.chunk_erasure().map(|erasure| erasure.first);
        let ended = self.chunks.take_if(|it| Some(it.erasure.first) != first);
        if old != new || ended.is_some() {
            self.store
                .set_purges(hashes_of(&purges, self.chunks.as_ref()));
        }
        self.is_due |= new
            .iter()
            .any(|(purge, hashes)| old.get(purge) != Some(hashes));
        self.purges = purges;
    }
}

/// Keeps the list of an unfinished erasure from eviction, and ends a search whose node has died.
async fn keep_up(consensus: Arc<dyn Consensus>, lists: ChunkLists) {
    let states = consensus.state();
    let mut watched = (None, Instant::now());
    loop {
        sleep(UPKEEP_INTERVAL).await;
        let (search, erasure) = {
            let purges = &states.borrow().blob_purges;
            (purges.chunk_search(), purges.chunk_erasure())
        };
        if let Some(erasure) = erasure
            && let Err(error) = lists.renew(erasure.list).await
        {
            tracing::warn!(%error, "cannot renew the list of purged chunks; will retry");
        }
        if watched.0 != search {
            watched = (search, Instant::now());
        } else if let Some(search) = search
            && watched.1.elapsed() >= SEARCH_TIMEOUT
        {
            let outcome = consensus.propose(Command::EndChunkSearch { search }).await;
            tracing::info!(?outcome, "ending an abandoned search for chunks to purge");
        }
    }
}

async fn erase(
    me: NodeId,
    store: Arc<LocalStore>,
    consensus: Arc<dyn Consensus>,
    mut numbers: watch::Receiver<u64>,
) {
    while numbers.changed().await.is_ok() {
        let number = *numbers.borrow_and_update();
        if let Err(error) = store.erase_purged().await {
            tracing::warn!(%error, "cannot erase purged blobs from the disk; will retry");
            sleep(ERASE_RETRY).await;
            numbers.mark_changed();
            continue;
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

fn hashes_of(purges: &BlobPurges, chunks: Option<&ErasedChunks>) -> BTreeSet<[u8; 32]> {
    let chunks = chunks.into_iter().flat_map(|chunks| &chunks.hashes);
    let blobs = purges.hashes().map(|hash| hash.0);
    blobs.chain(chunks.copied()).collect()
}
