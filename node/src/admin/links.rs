//! The members that this node cannot reach.
//!
//! A link can fail in one direction, or between two nodes only, and a third node cannot see
//! that. So each node lists these members in its report.

use std::collections::BTreeMap;

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use weir_cluster::NodeId;

use super::{
    AdminParts,
    member_reports::{MemberReports, fetch_report},
};

/// Longest error text that is kept for a member, which bounds the size of a report.
const CAUSE_CHARS: usize = 160;

#[derive(Default)]
pub(super) struct Links {
    // A blocking mutex: held for map operations only, never across an await.
    unreachable: Mutex<BTreeMap<NodeId, String>>,
}

impl Links {
    /// The members that did not answer when they were last asked, each with the error.
    pub(super) fn unreachable(&self) -> BTreeMap<NodeId, String> {
        self.unreachable.lock().clone()
    }

    /// Records the outcome of a poll of all members.
    pub(super) fn record(&self, reports: &MemberReports) {
        let failed = reports.by_node.iter().filter_map(|(id, report)| {
            let cause = report.as_ref().err()?;
            Some((*id, cause.chars().take(CAUSE_CHARS).collect()))
        });
        *self.unreachable.lock() = failed.collect();
    }

    /// Asks the unreachable members again, and forgets those that answer.
    pub(super) async fn retry(&self, parts: &AdminParts) {
        let ask = |id| async move { (id, fetch_report(parts, id).await) };
        let mut answers: FuturesUnordered<_> = self.unreachable().into_keys().map(ask).collect();
        while let Some((id, answer)) = answers.next().await {
            if answer.is_ok() {
                self.unreachable.lock().remove(&id);
            }
        }
    }
}
