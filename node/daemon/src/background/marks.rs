//! Permits the store to evict only while it has all retention marks.
//!
//! ```text
//!   start, no leader, a new pin, a pass that missed this node
//!        ─► no eviction ─► read barrier ─► mark what was missed ─► eviction
//! ```
//!
//! A node that follows a leader is assumed to receive the marks of pushes, since having every node
//! read each manifest again would double the cost of a push. Pins are rare, so every node marks
//! their blobs itself.

use std::{path::Path, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use weir_core::{
    ClusterId, Error, NodeId,
    background::{self, Task},
    disk::{Disk, read_exact_at, replace_file},
    task::spawn_blocking,
};
use weir_metadata::{
    ClusterState, Command,
    consensus::{Consensus, cluster_now},
};
use weir_replication::{
    repair::Repair,
    retention::{MarkCatchUp, Missed},
};

use weir_store::LocalStore;

/// Name of the file that stores the [`Position`]. It is among the Raft files, so that it is moved
/// aside with them.
const FILE: &str = "marks.json";
const MAX_FILE_BYTES: u64 = 4 << 10;

/// Duration of an eviction permit. It is renewed every `TICK`.
const PERMIT: Duration = Duration::from_secs(3);
const TICK: Duration = Duration::from_millis(500);
/// Pause between checks while there is no leader. `RETRY` is the pause after a failure.
const LEADER_CHECK: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(1);
/// Time after which the marks of an applied push have certainly arrived, or else the node has
/// noticed that it is disconnected.
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// The dependencies of the task that catches up with retention marks.
pub(crate) struct MarksParts {
    pub me: NodeId,
    pub store: Arc<LocalStore>,
    pub consensus: Arc<dyn Consensus>,
    pub(crate) catch_up: MarkCatchUp,
    pub repair: Arc<Repair>,
    pub directory: Arc<dyn Disk>,
}

/// How far this node has caught up with the retention marks. The default means that it has none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Position {
    cluster: Option<ClusterId>,
    /// Revision up to which the node has the marks of all pushes.
    pushes: Option<u64>,
    /// Revision up to which the node has the marks of all pins, or `None` if the cluster version
    /// did not record it.
    pins: Option<u64>,
    /// The last retention pass whose marks the node has.
    pass: u32,
}

/// Pins that were marked while a repair round may have been running. Repair copies blobs with the
/// marks that they had when listed, so these pins may need to be marked again.
struct PinsToRecheck {
    /// The value of `Position::pins` before these pins were marked.
    pins: Option<u64>,
    marked_at: Instant,
    fetched_blobs: u64,
}

struct Follower {
    parts: MarksParts,
    position: Position,
    /// `true` if the node has been out of contact since it last caught up.
    was_disconnected: bool,
    /// `true` if the node has missed a retention pass, and has yet to request another.
    needs_pass: bool,
    /// A sample of the applied log index and its time. The index becomes `position.pushes` after
    /// [`SETTLE_TIME`].
    sample: (u64, Instant),
    /// Revision of the last pin that this node has marked since it started.
    latest_pin: Option<u64>,
    pins_to_recheck: Option<PinsToRecheck>,
    saved: Position,
    saving: Option<JoinHandle<()>>,
}

/// Starts the task. The returned watch holds the reason why the node cannot catch up, or an empty
/// string.
pub(crate) fn start(parts: MarksParts) -> watch::Receiver<String> {
    let (status, receiver) = watch::channel(String::new());
    let position = load(&*parts.directory).unwrap_or_default();
    let follower = Follower {
        parts,
        position,
        was_disconnected: true,
        needs_pass: false,
        sample: (0, Instant::now()),
        latest_pin: None,
        pins_to_recheck: None,
        saved: position,
        saving: None,
    };
    background::spawn("retention-marks", |task| follower.run(status, task));
    receiver
}

fn load(directory: &dyn Disk) -> Option<Position> {
    let file = directory.open(Path::new(FILE)).ok()?;
    let bytes = read_exact_at(&*file, file.len().ok()?.min(MAX_FILE_BYTES) as usize, 0);
    serde_json::from_slice(&bytes.ok()?).ok()
}

impl Follower {
    async fn run(mut self, status: watch::Sender<String>, task: Task) {
        let mut states = self.parts.consensus.state();
        let mut last_check = Instant::now();
        loop {
            let state = states.borrow_and_update().clone();
            let roles = self.parts.consensus.roles();
            if roles.last_applied < self.sample.0 {
                // The state is being reloaded from the leader, so the saved revisions may refer to
                // other refs.
                (self.position, self.sample.0) = (Position::default(), 0);
            }
            // A process that was frozen has missed calls too.
            self.was_disconnected |= roles.leader.is_none() || last_check.elapsed() >= PERMIT;
            self.recheck_after_repair();
            if self.missed(&state).is_none() {
                self.parts.store.permit_eviction(PERMIT);
                self.advance(roles.last_applied);
                if self.needs_pass {
                    self.request_pass(&state).await;
                }
                last_check = Instant::now();
                if let Ok(Err(_)) = timeout(TICK, states.changed()).await {
                    return;
                }
                continue;
            }
            self.parts.store.permit_eviction(Duration::ZERO);
            if roles.leader.is_none() {
                status.send_replace(String::new());
                sleep(LEADER_CHECK).await;
                continue;
            }
            let failure = task
                .run(self.catch_up())
                .await
                .err()
                .map(|error| error.to_string());
            last_check = Instant::now();
            let was_failing = !status
                .send_replace(failure.clone().unwrap_or_default())
                .is_empty();
            if let Some(error) = failure {
                if !was_failing {
                    tracing::warn!(
                        error,
                        "the node evicts nothing until it has all retention marks"
                    );
                }
                sleep(RETRY).await;
            }
        }
    }

    /// Returns the refs whose marks this node may be missing, or `None` if it has all marks.
    fn missed(&self, state: &ClusterState) -> Option<Missed> {
        let position = self.position;
        if position.cluster != state.cluster || self.has_missed_pass(state) {
            return Some(Missed {
                pushes_after: None,
                pins_after: None,
            });
        }
        let has_new_pin = position.pins != Some(state.retention.pinned);
        (self.was_disconnected || has_new_pin).then_some(Missed {
            pushes_after: if self.was_disconnected {
                position.pushes
            } else {
                Some(u64::MAX)
            },
            pins_after: position.pins,
        })
    }

    fn has_missed_pass(&self, state: &ClusterState) -> bool {
        let reached = state.retention.reached.get(&self.parts.me).copied();
        reached.unwrap_or(0).max(self.position.pass) < state.retention.pass
    }

    async fn catch_up(&mut self) -> Result<(), Error> {
        let consensus = Arc::clone(&self.parts.consensus);
        consensus.opened().await?;
        consensus.barrier().await?;
        let applied = consensus.roles().last_applied;
        let state = consensus.state().borrow().clone();
        let Some(missed) = self.missed(&state) else {
            return Ok(());
        };
        let pins = Some(state.retention.pinned);
        let has_pins = pins != missed.pins_after;
        let has_pushes = missed.pushes_after != Some(u64::MAX);
        let fetched_blobs = self.parts.repair.report().fetched_blobs;
        if has_pins || (has_pushes && !state.retention.rules.text.is_empty()) {
            self.parts.catch_up.run(missed).await?;
        }
        // Track only newly marked pins. Otherwise a steady trickle of repair would cause endless
        // re-marking.
        if std::mem::replace(&mut self.latest_pin, pins) != pins && has_pins {
            let pins = self.position.pins;
            let marked_at = Instant::now();
            let oldest = PinsToRecheck {
                pins,
                marked_at,
                fetched_blobs,
            };
            self.pins_to_recheck.get_or_insert(oldest).marked_at = marked_at;
        }
        self.needs_pass |= self.was_disconnected && self.has_missed_pass(&state);
        self.position = Position {
            cluster: state.cluster,
            pushes: if has_pushes {
                Some(applied)
            } else {
                self.position.pushes
            },
            pins,
            pass: state.retention.pass,
        };
        if has_pushes {
            self.sample = (applied, Instant::now());
        }
        self.was_disconnected = false;
        if missed.pushes_after.is_none() {
            self.save();
        }
        Ok(())
    }

    /// Requests a retention pass as soon as that is allowed. Only a pass that reaches the node
    /// releases its old marks and can confirm damage.
    async fn request_pass(&mut self, state: &ClusterState) {
        let consensus = &*self.parts.consensus;
        let retention = &state.retention;
        let reached = retention.reached.get(&self.parts.me);
        self.needs_pass = reached.is_some_and(|pass| *pass < retention.pass);
        if self.needs_pass && state.allows_pass_request(cluster_now(consensus)) {
            self.needs_pass = false;
            let outcome = timeout(RETRY, consensus.propose(Command::RequestPass)).await;
            tracing::info!(
                ?outcome,
                "this node has missed a retention pass: requesting another"
            );
        }
    }

    /// Schedules pins to be marked again if a concurrent repair round has copied any blobs.
    fn recheck_after_repair(&mut self) {
        let repair = self.parts.repair.report();
        let round_age = Duration::from_millis(repair.look_age_ms);
        let has_ended = |recheck: &mut PinsToRecheck| {
            !round_age.is_zero() && round_age < recheck.marked_at.elapsed()
        };
        if let Some(pins) = self.pins_to_recheck.take_if(has_ended)
            && pins.fetched_blobs != repair.fetched_blobs
        {
            self.position.pins = pins.pins;
        }
    }

    /// Advances the position past the pushes that were applied at least `SETTLE_TIME` ago.
    fn advance(&mut self, applied: u64) {
        let (index, at) = self.sample;
        if at.elapsed() >= SETTLE_TIME {
            self.position.pushes = Some(index);
            self.sample = (applied, Instant::now());
            self.save();
        }
    }

    /// Saves the position in the background. An outdated file only makes the next start slower.
    fn save(&mut self) {
        let mut position = self.position;
        if let Some(pins_to_recheck) = &self.pins_to_recheck {
            position.pins = pins_to_recheck.pins;
        }
        if position == self.saved || self.saving.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        self.saved = position;
        let directory = Arc::clone(&self.parts.directory);
        self.saving = Some(spawn_blocking(move || {
            let json = serde_json::to_vec(&position).unwrap_or_default();
            if let Err(error) = replace_file(&*directory, Path::new(FILE), &json) {
                tracing::debug!(%error, "cannot save the position of the retention marks");
            }
        }));
    }
}
