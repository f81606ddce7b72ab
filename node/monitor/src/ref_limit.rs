//! The limit on the size of all refs.
//!
//! Every node stores every ref, so refs would fill all volumes at the same moment, and then not even
//! their removal could be applied. A ref takes twice its size on disk, and five times while a
//! snapshot replaces the previous one.

use weir_cache::publish::PushLimits;
use weir_core::types::units::display::bytes_text;
use weir_metadata::placement::degraded::Degraded;

use super::{Monitor, member_reports::MemberReports};

/// The share of the smallest volume that refs may take.
const PERCENT: u64 = 5;

/// The shortfall in Raft's reserve of 32 MiB from which the rest is kept for operators.
const MAX_LACKING_BYTES: u64 = 24 << 20;

/// Returns the size that refs may have, which is 0 while most voters are running out of space.
pub(crate) fn limit_bytes(reports: &MemberReports) -> u64 {
    let voters = &reports.roles.voters;
    let of_voters = voters.iter().filter_map(|id| reports.report(*id));
    let full = of_voters.filter(|report| report.volume.raft_lacking_bytes >= MAX_LACKING_BYTES);
    if 2 * full.count() > voters.len() {
        return 0;
    }
    let volumes = reports.responding().map(|(_, report)| report.volume_bytes);
    let smallest = volumes.filter(|bytes| *bytes > 0).min();
    smallest.map_or(u64::MAX, |bytes| bytes / 100 * PERCENT)
}

pub(crate) fn used_bytes(reports: &MemberReports) -> u64 {
    reports
        .report(reports.view.me())
        .map_or(0, |report| report.ref_bytes)
}

pub(super) fn degraded(reports: &MemberReports) -> Option<Degraded> {
    let used = used_bytes(reports);
    let limit = limit_bytes(reports);
    let (cause, until) = match limit {
        _ if used < limit => return None,
        0 => (
            "the disks of most voters are full".into(),
            "those disks have free space",
        ),
        _ => (
            format!(
                "refs take {}, which is {PERCENT}% of the smallest volume",
                bytes_text(used)
            ),
            "refs are removed with `weir ref rm`, or that volume is enlarged",
        ),
    };
    let what = format!("new refs are dropped, and pushes of releases fail: {cause}");
    Some(Degraded::new("refs", "P3", what, until))
}

impl PushLimits for Monitor {
    fn is_retention_full(&self) -> bool {
        self.is_at_retention_limit()
    }

    fn ref_limit_bytes(&self) -> u64 {
        self.last.lock().as_deref().map_or(u64::MAX, limit_bytes)
    }
}
