//! Finds the pinned refs that are misses for clients although none of their blobs is lost.
//!
//! That follows from the agreed state alone, so each node searches its own copy of the refs, and
//! nothing has to be replicated. It searches again after each change that can hide a pinned ref.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::{Instant, sleep};
use tonic::Status;
use weir_auth::access::Access;
use weir_cache::{
    grpc_status::from_error,
    refs::visibility::{Hidden, Viewpoint},
};
use weir_core::{
    background::Task,
    throttle::{DutyCycle, Pacer},
    types::printable::printable,
};
use weir_metadata::{ClusterState, damage::MAX_DAMAGED_REFS, placement::degraded::Degraded};

use super::Monitor;
use crate::status::DamagedRef;

/// Number of refs that are read at once.
const PAGE_REFS: usize = 2_000;

/// Duty cycles that determine the pause after each page of a search, and the pause between two
/// searches.
const PAGE_DUTY_CYCLE: DutyCycle = DutyCycle::new(4.0, Duration::from_secs(1));
const SEARCH_DUTY_CYCLE: DutyCycle =
    DutyCycle::new(9.0, Duration::from_secs(60)).at_least(Duration::from_secs(1));

/// Maximum total size of the names in [`HiddenPins::named`], which every status document includes.
const MAX_NAME_BYTES: usize = 256 << 10;

/// The pinned refs that a search has found to be misses for clients.
#[derive(Default)]
pub struct HiddenPins {
    pub count: usize,
    /// The first of these refs, each with the reason why it is hidden. A ref's target is reported
    /// as the blob that clients cannot get.
    pub named: Vec<(DamagedRef, Hidden)>,
}

impl HiddenPins {
    pub(super) fn degraded(&self) -> Option<Degraded> {
        let (first, reason) = self.named.first()?;
        let uri = printable(&first.uri);
        let what = match self.count {
            1 => format!("{uri} is pinned, but is a miss for clients: {reason}"),
            count => format!("{count} pinned refs are misses for clients, such as {uri}: {reason}"),
        };
        let until = "the rule or setting is changed back, or the refs are unpinned; \
                     `weir ref verify --pinned` lists them";
        Some(Degraded::new("hidden", "P7", what, until))
    }

    async fn search(monitor: &Monitor, state: &ClusterState) -> Result<Self, Status> {
        let access = access_rules(state)?;
        let now = monitor.now();
        let mut hidden = Self::default();
        let mut name_bytes = 0;
        let mut after = None;
        let mut pacer = Pacer::new(PAGE_DUTY_CYCLE, Instant::now());
        loop {
            let page = monitor
                .poller
                .consensus
                .applied_refs(after.as_ref(), PAGE_REFS);
            let mut page = page.await.map_err(|error| from_error(&error))?;
            for (key, found) in &page {
                if found.is_pinned_at(now)
                    && let Err(reason) =
                        Viewpoint::of_client(state, &access, key, found, now).check(key, found)
                    && state.damage_of(key, found).is_none()
                {
                    hidden.count += 1;
                    name_bytes += key.text_bytes();
                    if hidden.count <= MAX_DAMAGED_REFS && name_bytes <= MAX_NAME_BYTES {
                        let named = DamagedRef {
                            instance: key.instance.clone(),
                            uri: key.uri.clone(),
                            blob: found.value.digest.to_string(),
                        };
                        hidden.named.push((named, reason));
                    }
                }
            }
            let Some((last, _)) = page.pop() else {
                return Ok(hidden);
            };
            after = Some(last);
            pacer.pause().await;
        }
    }
}

/// `true` if a search in the new state may find refs that one in the old state did not.
fn may_hide_more(old: &ClusterState, new: &ClusterState) -> bool {
    old.access != new.access
        || old.settings.index_only != new.settings.index_only
        || old.retention.pinned != new.retention.pinned
        || old.retention.damaged.refs != new.retention.damaged.refs
}

/// Keeps the monitor's list of hidden pinned refs up to date. Ends when the admin listener is
/// dropped.
pub async fn search_in_background(weak: Weak<Monitor>, task: Task) {
    // The state in which the last search found nothing. If it found something, the search is
    // repeated, since pins expire without a change of the state.
    let mut clean: Option<Arc<ClusterState>> = None;
    while let Some(monitor) = weak.upgrade() {
        let started = Instant::now();
        let state = monitor.poller.consensus.state().borrow().clone();
        let is_due = clean.as_ref().is_none_or(|old| may_hide_more(old, &state));
        if is_due && state.cluster.is_some() && state.may_have_pins() {
            match task.run(HiddenPins::search(&monitor, &state)).await {
                Ok(hidden) => {
                    clean = (hidden.count == 0).then_some(state);
                    monitor.tracker.record_hidden_pins(hidden);
                }
                Err(status) => tracing::debug!(%status, "cannot check the pinned refs; will retry"),
            }
        }
        drop(monitor);
        sleep(SEARCH_DUTY_CYCLE.pause(started.elapsed())).await;
    }
}

/// Parses the cluster's access rules, which decide the keyspace of each instance.
pub fn access_rules(state: &ClusterState) -> Result<Access, Status> {
    Access::read(&state.access.text).map_err(|error| {
        Status::failed_precondition(format!("the access rules cannot be read: {error}"))
    })
}
