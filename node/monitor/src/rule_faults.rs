//! Reports stored rules that protect less than they appear to.

use parking_lot::Mutex;
use weir_auth::access::{Access, Fault};
use weir_metadata::{ClusterState, Document, placement::degraded::Degraded};
use weir_replication::retention::rules::Rules;

use super::member_reports::MemberReports;

pub(super) const KEY: &str = "rules";

/// The cause in the status. It names nothing, because only admins may see the remedy.
pub const CAUSE: &str =
    "the stored rules expose a closed instance, or have a name that never matches";

/// Caches the description of the faults, which takes a search to find.
#[derive(Default)]
pub(crate) struct RuleFaults {
    // A blocking mutex: held while the rules are searched, once after each change.
    last: Mutex<([Document; 2], Option<String>)>,
}

impl RuleFaults {
    /// Describes the faults of the access rules and the retention rules, with their fixes.
    pub(super) fn of(&self, state: &ClusterState) -> Option<String> {
        let documents = [&state.access, &state.retention.rules];
        let (searched, text) = &mut *self.last.lock();
        if searched.each_ref() != documents {
            let mut faults = Access::of_state(state).unwrap_or_default().faults();
            let retention = Rules::parse(&state.retention.rules.text).unwrap_or_default();
            faults.extend(retention.faults().iter().map(|fault| Fault {
                problem: format!("retention {fault}"),
                fix: "correct that name in the retention rules".into(),
            }));
            (*searched, *text) = (documents.map(Document::clone), Fault::describe(&faults));
        }
        text.clone()
    }
}

pub(super) fn degraded(reports: &MemberReports) -> Option<Degraded> {
    let until = "an admin corrects the rules";
    let faults = reports.rule_faults.as_ref();
    faults.map(|_| Degraded::new(KEY, "P13", CAUSE, until))
}
