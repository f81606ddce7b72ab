//! Background tasks of a node: repair, scrubbing as the cluster's settings say, erasure of purged
//! blobs, catching up with retention marks, and requests for retention passes.

pub(crate) mod marks;
mod purges;

use std::{sync::Arc, time::Duration};

use tokio::sync::{mpsc, watch};
use weir_admin::{purges::chunk_search::ChunkSearch, status::kept_text};
use weir_auth::access::Access;
use weir_core::{
    Digest, NodeId,
    background::{self, Task},
    blob::Lease,
    disk::Disk,
    report::VolumeState,
    task::spawn,
};
use weir_replication::{
    chunking::{Chunked, purge::ChunkPurger},
    gateway::Replicated,
    peer::Peers,
    repair::{INTERVAL, Repair, RepairParts},
    retention::RetentionAdmin,
};
use weir_state::{
    ClusterVersion, Command,
    consensus::{Consensus, cluster_now},
    placement::view::View,
};

use crate::store::LocalStore;

/// Most offered blobs whose slots wait for the next round of repair; later rounds find
/// the others.
const OFFERS_WAITING: usize = 64 << 10;

/// Pause before a retention pass is requested again.
const RETRY: Duration = Duration::from_secs(10);

/// Interval at which the volume is checked for the end of a stall.
const STALL_CHECK: Duration = Duration::from_secs(1);

/// Handles that the background tasks work with.
pub(crate) struct BackgroundParts {
    pub(crate) me: NodeId,
    pub(crate) store: Arc<LocalStore>,
    pub(crate) chunked: Chunked,
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) consensus: Arc<dyn Consensus>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    /// Keeps the list of purged chunks through restarts.
    pub(crate) purges_directory: Arc<dyn Disk>,
}

/// Starts the background tasks; they end with the runtime. Returns repair, and the
/// channel for blobs that other nodes offer to this one.
pub(crate) fn start(
    parts: BackgroundParts,
    replicated: &Replicated,
) -> (Arc<Repair>, mpsc::Sender<Digest>) {
    let (offered, offers) = mpsc::channel(OFFERS_WAITING);
    let consensus = Arc::clone(&parts.consensus);
    let lists = purges::ChunkLists {
        blobs: replicated.clone(),
        directory: parts.purges_directory,
        saved_all: Arc::default(),
    };
    let search = ChunkSearch {
        consensus: Arc::clone(&consensus),
        chunks: ChunkPurger::new(replicated.clone()),
        retention: RetentionAdmin::new(Arc::new(parts.chunked.clone()), consensus.state()),
    };
    purges::start(
        parts.me,
        Arc::clone(&parts.store),
        Arc::clone(&consensus),
        lists,
        parts.chunked,
        search,
    );
    // Taken once, here; a second call for the same gateway would receive nothing.
    let lacking = replicated
        .take_lacking()
        .unwrap_or_else(|| mpsc::channel(1).1);
    let repair = Repair::start(RepairParts {
        me: parts.me,
        local: Arc::clone(&parts.store) as _,
        peers: parts.peers,
        consensus: parts.consensus,
        view: parts.view,
        offers,
        lacking,
        foreground: replicated.foreground(),
        interval: INTERVAL,
    });
    let repair = Arc::new(repair);
    let store = || Arc::clone(&parts.store);
    background::spawn("damaged-copies", |task| {
        refetch_damaged(store(), Arc::clone(&repair), Arc::clone(&consensus), task)
    });
    background::spawn("stall-recovery", |task| {
        catch_up_after_stalls(store(), Arc::clone(&repair), task)
    });
    background::spawn("full-store", |task| {
        request_passes_while_full(store(), Arc::clone(&consensus), task)
    });
    spawn(follow_settings(parts.me, parts.store, consensus));
    (repair, offered)
}

/// Wakes repair when a replica was found damaged, so that it is fetched again at
/// once. It may have been the last copy of a pinned blob, which a retention pass finds out.
async fn refetch_damaged(
    store: Arc<LocalStore>,
    repair: Arc<Repair>,
    consensus: Arc<dyn Consensus>,
    task: Task,
) {
    let (damaged, mut needs_pass) = (store.damage_notify(), false);
    drop(store);
    loop {
        tokio::select! {
            () = damaged.notified() => {
                let _run = task.begin();
                repair.wake();
                needs_pass = consensus.state().borrow().retention.pinned > 0;
            }
            () = tokio::time::sleep(RETRY), if needs_pass => {
                let now = cluster_now(&*consensus);
                if consensus.state().borrow().allows_pass_request(now) {
                    needs_pass = task.run(consensus.propose(Command::RequestPass)).await.is_err();
                }
            }
        }
    }
}

/// Wakes repair when a stalled volume responds again. Uploads went around it meanwhile, and until
/// the next round the node would report that it lacks nothing.
async fn catch_up_after_stalls(store: Arc<LocalStore>, repair: Arc<Repair>, task: Task) {
    let mut was_stalled = false;
    loop {
        tokio::time::sleep(STALL_CHECK).await;
        let is_stalled = store.report().volume == VolumeState::Stalled;
        if was_stalled && !is_stalled {
            let _run = task.begin();
            repair.wake();
        }
        was_stalled = is_stalled;
    }
}

/// Requests retention passes while the store rejects uploads. What a push has marked as kept
/// stays for two passes, also if its ref is replaced at once: left to the daily ones, such blobs
/// could keep a node full for two days.
async fn request_passes_while_full(
    store: Arc<LocalStore>,
    consensus: Arc<dyn Consensus>,
    task: Task,
) {
    loop {
        tokio::time::sleep(RETRY).await;
        let now = cluster_now(&*consensus);
        let is_wanted = consensus.state().borrow().allows_early_pass(now);
        if is_wanted && store.report().rejects_uploads() {
            let outcome = task.run(consensus.propose(Command::RequestPass)).await;
            tracing::info!(?outcome, "the store is full: requesting a retention pass");
        }
    }
}

/// Applies the cluster's settings for leases and scrubbing to the store, and tells it what
/// retention passes keep and when it may compress.
async fn follow_settings(me: NodeId, store: Arc<LocalStore>, consensus: Arc<dyn Consensus>) {
    let mut states = consensus.state();
    let mut access = None;
    loop {
        let state = states.borrow_and_update().clone();
        let settings = &state.settings;
        if access.as_ref() != Some(&state.access) {
            access = Some(state.access.clone());
            // One that this version cannot read is reported where it decides.
            let rules = Access::parse(&state.access.text).unwrap_or_default();
            store.set_shares(rules.shares());
        }
        if state.members.contains_key(&me) {
            let pass = state.retention.reached.get(&me);
            if state.has_retention() {
                store.expect_retention_passes();
            }
            store.set_retention_pass(pass.copied().unwrap_or(0));
            store.set_kept_text(kept_text(&state.retention));
        }
        if state.version >= ClusterVersion::COMPRESSION {
            store.enable_compression();
        }
        store.set_scrub_interval(Duration::from_secs(settings.scrub_seconds.into()));
        store.set_lease(Lease::of(settings.lease_seconds));
        if store.lacks_retention() && state.retention.changed == state.retention.covered {
            tracing::warn!("retention marks were lost in a crash: requesting a new pass");
            if let Err(error) = consensus.propose(Command::RequestPass).await {
                tracing::info!(%error, "repeating the request");
                tokio::time::sleep(RETRY).await;
                continue;
            }
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}
