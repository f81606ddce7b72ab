//! The limit that the setting `build_reserve` puts on retained blobs (docs/adr/0058).

use weir_state::placement::degraded::Degraded;

use super::{Monitor, member_reports::MemberReports};
use crate::status::bytes_text;

impl Monitor {
    pub(crate) fn has_build_reserve(&self) -> bool {
        self.cluster
            .consensus
            .state()
            .borrow()
            .settings
            .build_reserve_percent
            > 0
    }

    /// Returns `true` if some node may retain no more. The other nodes are assumed to have gained
    /// as much as this one since their last reports, so that no push waits for them.
    pub(crate) fn is_retention_full(&self) -> bool {
        if !self.has_build_reserve() {
            return false;
        }
        let (own, last) = ((self.poller.report)().usage, self.last.lock().clone());
        let others_are_full = |reports: &MemberReports| {
            let before = reports.report(self.cluster.me)?.usage.retained_bytes?;
            let gained = own.retained_bytes?.saturating_sub(before);
            let left = reports
                .responding()
                .filter_map(|(_, it)| it.usage.retainable_bytes());
            Some(left.min()? <= gained)
        };
        own.retainable_bytes() == Some(0) || last.as_deref().and_then(others_are_full) == Some(true)
    }
}

/// Reports the first node that may retain no more.
pub(super) fn degraded(reports: &MemberReports) -> Option<Degraded> {
    let (id, report) = reports
        .responding()
        .find(|(_, it)| it.usage.retainable_bytes() == Some(0))?;
    let what = format!(
        "new pins are rejected, and new pushes are cached but not retained: {} retains {}, and \
         build_reserve allows {}",
        reports.name(id),
        bytes_text(report.usage.retained_bytes?),
        bytes_text(report.usage.retained_limit_bytes?),
    );
    let until = "there is more space, or less is retained (`weir retention plan`)";
    Some(Degraded::new("retention", "P7", what, until))
}
