//! The members that this node cannot reach.
//!
//! A link can fail in one direction, or between two nodes only, and a third node cannot see
//! that. So each node lists these members in its report. Polls use a connection that stays open,
//! so the members are also probed in turn with new connections.

use std::{collections::BTreeMap, sync::Weak, time::Duration};

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use weir_core::{Error, NodeId, types::units::display::names_text};
use weir_metadata::placement::degraded::Degraded;

use crate::{
    Monitor,
    member_reports::{MemberReports, Poller, fetch_report},
};

/// Maximum length of the error text that is stored for a member. This bounds the size of a report.
const MAX_CAUSE_CHARS: usize = 160;

/// Interval at which the next member is probed with a new connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Pause before a failed probe is repeated.
const PROBE_RETRY: Duration = Duration::from_secs(1);
/// Number of probes in a row that must fail before a link is reported. A busy node can miss the
/// deadline of a handshake.
const MAX_FAILED_PROBES: u32 = 5;

#[derive(Default)]
pub struct Links {
    // Blocking mutexes: held for map operations only, never across an await.
    unreachable: Mutex<BTreeMap<NodeId, String>>,
    /// The members whose last probe failed, with the number of failures in a row and the error.
    failed_probes: Mutex<BTreeMap<NodeId, (u32, String)>>,
}

impl Links {
    /// Returns the members that did not respond to the last poll or accept no new connections, each
    /// with the error.
    pub fn unreachable(&self) -> BTreeMap<NodeId, String> {
        let mut all = self.unconnectable();
        all.extend(self.unreachable.lock().clone());
        all
    }

    /// Returns the members that accept no new connections, each with the error.
    pub(crate) fn unconnectable(&self) -> BTreeMap<NodeId, String> {
        let failed = self.failed_probes.lock().clone().into_iter();
        let lasting = failed.filter(|(_, (count, _))| *count >= MAX_FAILED_PROBES);
        lasting.map(|(id, (_, cause))| (id, cause)).collect()
    }

    /// Probes `next`, and the members whose last probe failed.
    async fn probe(&self, poller: &Poller, next: Option<NodeId>) {
        let mut due = self.failed_probes.lock().clone();
        due.extend(
            next.filter(|id| !due.contains_key(id))
                .map(|id| (id, <_>::default())),
        );
        due.retain(|id, _| poller.view.borrow().member(*id).is_some());
        let probe = async |id, failures: u32| {
            let Err(Error::Unreachable { cause, .. }) = poller.peers.probe(id).await else {
                return None;
            };
            // A member that is down is reported by the polls, which also notice its return.
            if failures < MAX_FAILED_PROBES {
                fetch_report(poller, id).await.ok()?;
            }
            let cause = format!("new connections fail: {cause:.MAX_CAUSE_CHARS$}");
            Some((id, (failures.saturating_add(1), cause)))
        };
        let failed = join_all(
            due.into_iter()
                .map(|(id, (failures, _))| probe(id, failures)),
        )
        .await;
        *self.failed_probes.lock() = failed.into_iter().flatten().collect();
    }

    /// Records the outcome of a poll of all members.
    pub fn record(&self, reports: &MemberReports) {
        let failed = reports.by_node.iter().filter_map(|(id, report)| {
            let cause = report.as_ref().err()?;
            Some((*id, cause.chars().take(MAX_CAUSE_CHARS).collect()))
        });
        *self.unreachable.lock() = failed.collect();
    }

    /// Polls the unreachable members again, and removes those that respond from the list.
    pub async fn retry(&self, poller: &Poller) {
        let fetch = |id| async move { (id, fetch_report(poller, id).await) };
        let mut responses: FuturesUnordered<_> =
            self.unreachable.lock().keys().copied().map(fetch).collect();
        while let Some((id, response)) = responses.next().await {
            if response.is_ok() {
                self.unreachable.lock().remove(&id);
            }
        }
    }
}

/// Probes one member after the other, so that the cost does not grow with the cluster.
pub(crate) async fn probe_in_background(weak: Weak<Monitor>) {
    let mut turn = 0;
    let mut probed = Instant::now();
    loop {
        sleep(PROBE_RETRY).await;
        let Some(job) = weak.upgrade() else { return };
        let mut next = None;
        if probed.elapsed() >= PROBE_INTERVAL {
            let view = job.poller.view.borrow().clone();
            let members = view.state().members.keys().copied();
            let others: Vec<_> = members.filter(|id| *id != view.me()).collect();
            (turn, probed) = ((turn + 1) % others.len().max(1), Instant::now());
            next = others.get(turn).copied();
        }
        job.links.probe(&job.poller, next).await;
    }
}

/// Reports a member that responds to this node, but that other nodes cannot reach. Nodes that have
/// just started are ignored, because their peers need a moment to reconnect.
pub(crate) fn broken_links_to(reports: &MemberReports, target: NodeId) -> Option<Degraded> {
    if !reports.is_up(target) || reports.is_starting(target) {
        return None;
    }
    let callers = reports
        .responding()
        .filter(|(id, _)| !reports.is_starting(*id));
    let (callers, causes): (Vec<_>, Vec<_>) = callers
        .filter_map(|(id, report)| Some((reports.name(id), report.unreachable.get(&target.0)?)))
        .unzip();
    let cause = causes.first()?;
    let name = reports.name(target);
    let mut what = format!("{} cannot reach {name} ({cause})", names_text(callers));
    let mut guarantees = "P2";
    if reports.leader() == Some(target) {
        what += ", the leader: pushes from there wait";
        guarantees = "P2, P3, P4";
    }
    let until = format!("the peer address of {name} can be reached from there");
    Some(Degraded::new(
        format!("link:{target}"),
        guarantees,
        what,
        until,
    ))
}
