//! The limit that the setting `build_reserve` puts on retained blobs
//! (docs/design/retention.md#the-build-reserve).

use weir_metadata::placement::degraded::Degraded;

use super::{Monitor, member_reports::MemberReports};
use crate::status::{bytes_text, count_phrase};

/// The percentage of the limit from which the status warns.
pub(crate) const NEAR_LIMIT_PERCENT: u64 = 75;

/// The refs that rules would retain if they had not been pushed beyond the limit.
#[derive(Clone, Copy, Default)]
pub struct Waiting {
    pub refs: u64,
    /// The number of those that a rule archives or makes immutable.
    pub releases: u64,
}

/// The space for further retained blobs on the node that has the least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Headroom {
    pub free_bytes: u64,
    pub limit_bytes: u64,
}

impl Monitor {
    /// Asks the members for their headroom. One that has not counted its retained blobs yet has
    /// none.
    pub async fn headroom(&self) -> Headroom {
        if !self.has_build_reserve() {
            return Headroom {
                free_bytes: u64::MAX,
                limit_bytes: u64::MAX,
            };
        }
        let reports = self.poll_members().await;
        let nodes = reports.responding().map(|(_, report)| Headroom {
            free_bytes: report.volume.retainable_bytes().unwrap_or(0),
            limit_bytes: report.volume.retained_limit_bytes.unwrap_or(0),
        });
        nodes.min().unwrap_or_default()
    }

    /// Returns `true` if, at the last poll, a node was so close to its limit that pushes may have
    /// gone beyond it since.
    pub fn is_near_retention_limit(&self) -> bool {
        let last = self.last.lock().clone();
        let mut nodes = last.iter().flat_map(|reports| reports.responding());
        nodes.any(|(_, report)| {
            let usage = report
                .volume
                .retained_bytes
                .zip(report.volume.retained_limit_bytes);
            usage.is_some_and(|(bytes, limit)| bytes >= limit / 100 * NEAR_LIMIT_PERCENT)
        })
    }

    pub fn has_build_reserve(&self) -> bool {
        self.poller
            .consensus
            .state()
            .borrow()
            .settings
            .build_reserve_percent
            > 0
    }

    /// Returns `true` if some node may retain no more. The other nodes are assumed to have gained
    /// as much as this one since their last reports, so that no push waits for them.
    pub fn is_at_retention_limit(&self) -> bool {
        if !self.has_build_reserve() {
            return false;
        }
        let own = (self.poller.report)().volume;
        let last = self.last.lock().clone();
        let others_are_full = |reports: &MemberReports| {
            let before = reports.report(self.poller.me)?.volume.retained_bytes?;
            let gained = own.retained_bytes?.saturating_sub(before);
            let left = reports
                .responding()
                .filter_map(|(_, report)| report.volume.retainable_bytes());
            Some(left.min()? <= gained)
        };
        own.retainable_bytes() == Some(0) || last.as_deref().and_then(others_are_full) == Some(true)
    }
}

/// Reports the first node that may retain no more.
pub(super) fn degraded(reports: &MemberReports) -> Option<Degraded> {
    let (id, report) = reports
        .responding()
        .find(|(_, report)| report.volume.retainable_bytes() == Some(0))?;
    let what = format!(
        "new pins and releases are rejected, and other pushes are cached but not retained: {} retains {}, and \
         build_reserve allows {}",
        reports.name(id),
        bytes_text(report.volume.retained_bytes?),
        bytes_text(report.volume.retained_limit_bytes?),
    );
    let until = "there is more space, or less is retained (`weir retention plan`)";
    Some(Degraded::new("retention", "P7", what, until))
}

/// Reports the refs that were pushed beyond the limit, and are still not retained.
pub(super) fn waiting_refs(reports: &MemberReports) -> Option<Degraded> {
    let Waiting { refs, releases } = Some(reports.waiting).filter(|waiting| waiting.refs > 0)?;
    let mut what = format!(
        "{} pushed beyond the limit of build_reserve, and can be evicted although a rule matches",
        count_phrase(refs, "ref was", "refs were")
    );
    if releases > 0 {
        what += &format!("; a rule that archives or is immutable matches {releases} of them");
    }
    let until = "there is space for them; `weir ref list --json` marks them as over_limit";
    Some(Degraded::new("over-limit", "P7", what, until))
}
