//! The members that this node cannot reach.
//!
//! A link can fail in one direction, or between two nodes only, and a third node cannot see
//! that. So each node lists these members in its report.

use std::collections::BTreeMap;

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use weir_core::{NodeId, types::units::display::names_text};
use weir_state::placement::degraded::Degraded;

use crate::monitor::member_reports::{MemberReports, Poller, fetch_report};

/// Maximum length of the error text that is stored for a member. This bounds the size of a report.
const MAX_CAUSE_CHARS: usize = 160;

#[derive(Default)]
pub(crate) struct Links {
    // A blocking mutex: held for map operations only, never across an await.
    unreachable: Mutex<BTreeMap<NodeId, String>>,
}

impl Links {
    /// Returns the members that did not respond to the last poll, each with the error.
    pub(crate) fn unreachable(&self) -> BTreeMap<NodeId, String> {
        self.unreachable.lock().clone()
    }

    /// Records the outcome of a poll of all members.
    pub(crate) fn record(&self, reports: &MemberReports) {
        let failed = reports.by_node.iter().filter_map(|(id, report)| {
            let cause = report.as_ref().err()?;
            Some((*id, cause.chars().take(MAX_CAUSE_CHARS).collect()))
        });
        *self.unreachable.lock() = failed.collect();
    }

    /// Polls the unreachable members again, and removes those that respond from the list.
    pub(crate) async fn retry(&self, poller: &Poller) {
        let fetch = |id| async move { (id, fetch_report(poller, id).await) };
        let mut responses: FuturesUnordered<_> =
            self.unreachable().into_keys().map(fetch).collect();
        while let Some((id, response)) = responses.next().await {
            if response.is_ok() {
                self.unreachable.lock().remove(&id);
            }
        }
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
        .filter_map(|(id, report)| Some((reports.name(id), report.unreachable.get(&target)?)))
        .unzip();
    let (cause, name) = (causes.first()?, reports.name(target));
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
