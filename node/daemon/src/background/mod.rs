//! Background tasks of a node: repair, scrubbing as the cluster's settings say, erasure of purged
//! blobs, catching up with retention marks, and requests for retention passes.

mod losses;
pub(crate) mod marks;
mod pin_check;
mod purges;

use std::{sync::Arc, time::Duration};

use tokio::sync::{mpsc, watch};
use weir_admin::purges::chunk_search::ChunkSearch;
use weir_auth::access::Access;
use weir_core::{
    Digest, NodeId,
    background::{self, Task},
    blob::Lease,
    disk::Disk,
    report::VolumeState,
    task::{spawn, spawn_blocking},
    throttle::DutyCycle,
};
use weir_metadata::{
    Command,
    consensus::{Consensus, cluster_now},
    placement::view::View,
};
use weir_monitor::status::kept_text;
use weir_replication::{
    chunking::{Chunked, purge::ChunkPurger},
    gateway::Replicated,
    peer::Peers,
    repair::{INTERVAL, Repair, RepairParts},
    retention::RetentionAdmin,
};

use weir_store::LocalStore;

/// Capacity of the queue of offered blobs that wait for the next repair round. Later rounds find
/// any blobs that did not fit.
const MAX_QUEUED_OFFERS: usize = 64 << 10;

/// Pause before a retention pass is requested again.
const RETRY: Duration = Duration::from_secs(10);

/// Interval at which the volume is checked for the end of a stall.
const STALL_CHECK: Duration = Duration::from_secs(1);

/// The scans for retained bytes take at most a hundredth of one core.
const COUNT_DUTY_CYCLE: DutyCycle =
    DutyCycle::new(99.0, Duration::from_secs(300)).at_least(Duration::from_secs(1));

/// The dependencies of the background tasks.
pub(crate) struct BackgroundParts {
    pub me: NodeId,
    pub store: Arc<LocalStore>,
    pub chunked: Chunked,
    pub peers: Arc<dyn Peers>,
    pub consensus: Arc<dyn Consensus>,
    pub view: watch::Receiver<Arc<View>>,
    /// Directory in which the lists of purged chunks are stored across restarts.
    pub(crate) purges_directory: Arc<dyn Disk>,
}

/// Starts the background tasks, which run until the runtime shuts down. Returns the repair handle,
/// and the channel for blobs that other nodes offer to this one.
pub(crate) fn start(
    parts: BackgroundParts,
    replicated: &Replicated,
) -> (Arc<Repair>, mpsc::Sender<Digest>) {
    let (offered, offers) = mpsc::channel(MAX_QUEUED_OFFERS);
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
        Arc::clone(&parts.peers),
    );
    // The receiver can be taken only once. A second call for the same gateway gets an empty
    // channel.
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
        losses::follow(
            parts.me,
            store(),
            Arc::clone(&repair),
            Arc::clone(&consensus),
            task,
        )
    });
    background::spawn("stall-recovery", |task| {
        catch_up_after_stalls(store(), Arc::clone(&repair), task)
    });
    background::spawn("full-store", |task| {
        request_passes_while_full(store(), Arc::clone(&consensus), task)
    });
    background::spawn("pin-check", |task| {
        pin_check::request_passes(parts.me, Arc::clone(&consensus), task)
    });
    spawn(count_retained(store(), Arc::clone(&consensus)));
    spawn(follow_settings(parts.me, parts.store, consensus));
    (repair, offered)
}

/// Wakes repair when a stalled volume responds again. Uploads bypassed it in the meantime, and
/// until the next round the node would report that it is missing nothing.
async fn catch_up_after_stalls(store: Arc<LocalStore>, repair: Arc<Repair>, task: Task) {
    let mut was_stalled = false;
    loop {
        tokio::time::sleep(STALL_CHECK).await;
        let is_stalled = store.report().volume.state() == VolumeState::Stalled;
        if was_stalled && !is_stalled {
            let _run = task.begin();
            repair.wake();
        }
        was_stalled = is_stalled;
    }
}

/// Keeps the store's count of retained bytes current while the setting `build_reserve` is on.
async fn count_retained(store: Arc<LocalStore>, consensus: Arc<dyn Consensus>) {
    let mut states = consensus.state();
    loop {
        let percent = states.borrow().settings.build_reserve_percent;
        store.set_build_reserve(percent);
        let mut pause = Duration::MAX;
        if percent > 0 {
            let store = Arc::clone(&store);
            let begun = tokio::time::Instant::now();
            let _ = spawn_blocking(move || store.count_retained()).await;
            pause = COUNT_DUTY_CYCLE.pause(begun.elapsed());
        }
        let changed = states.wait_for(|state| state.settings.build_reserve_percent != percent);
        if let Ok(Err(_)) = tokio::time::timeout(pause, changed).await {
            return;
        }
    }
}

/// Requests retention passes while the store rejects uploads, or may retain no more. Blobs marked
/// by a push stay protected for two passes, even if their ref is replaced immediately. With only
/// the daily passes, such blobs could keep a node full for two days.
async fn request_passes_while_full(
    store: Arc<LocalStore>,
    consensus: Arc<dyn Consensus>,
    task: Task,
) {
    loop {
        tokio::time::sleep(RETRY).await;
        let now = cluster_now(&*consensus);
        let is_wanted = consensus.state().borrow().allows_early_pass(now);
        let report = store.report();
        if is_wanted && (report.rejects_uploads() || report.volume.retainable_bytes() == Some(0)) {
            let outcome = task.run(consensus.propose(Command::RequestPass)).await;
            tracing::info!(?outcome, "the store is full: requesting a retention pass");
        }
    }
}

/// Applies changes of the cluster state to the store: the lease and scrub settings, instance
/// shares, and the current retention pass.
async fn follow_settings(me: NodeId, store: Arc<LocalStore>, consensus: Arc<dyn Consensus>) {
    let mut states = consensus.state();
    let mut access = None;
    loop {
        let state = states.borrow_and_update().clone();
        let settings = &state.settings;
        if access.as_ref() != Some(&state.access) {
            access = Some(state.access.clone());
            // Rules that this version cannot parse are reported by access control, not here.
            let rules = Access::read(&state.access.text).unwrap_or_default();
            store.set_shares(rules.shares());
        }
        if state.members.contains_key(&me) {
            let pass = state.retention.reached.get(&me);

            store.set_retention_pass(pass.copied().unwrap_or(0));
            store.set_kept_text(kept_text(&state.retention));
        }

        store.set_scrub_interval(Duration::from_secs(settings.scrub_seconds.into()));
        store.set_lease(Lease::of(settings.lease_seconds));
        if store.lacks_retention() && state.retention.changed == state.retention.covered {
            tracing::warn!("retention marks were lost in a crash: requesting a new pass");
            if let Err(error) = consensus.propose(Command::RequestPass).await {
                tracing::info!(%error, "cannot request a retention pass; will retry");
                tokio::time::sleep(RETRY).await;
                continue;
            }
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}
