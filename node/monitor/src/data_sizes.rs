//! Logical and stored bytes of the cluster, from the reports of its members.

use weir_core::{
    report::{Census, Report},
    types::ids::SLOTS,
};
use weir_replication::retention::rules::NO_RULE;

use crate::{member_reports::MemberReports, status::DataSizes};

pub fn of(reports: &MemberReports) -> DataSizes {
    let census = latest_census(reports);
    let stored = reports.sum(|report| report.bytes);
    let compression = reports.sum(Report::compression_saved_bytes);
    let deduplication = all_copies(reports, census.map_or(0, |census| census.saved_bytes()));
    let retained = census.map_or_else(
        || retained_by_rules(reports),
        |census| census.kept_deduplicated_bytes,
    );
    DataSizes {
        logical_bytes: stored
            .saturating_add(compression)
            .saturating_add(deduplication),
        stored_bytes: stored,
        compression_saved_bytes: compression,
        compression_backlog_bytes: reports.sum(|report| report.uncompressed_backlog_bytes),
        deduplication_saved_bytes: deduplication,
        deduplication_counted_at: census.map(|census| census.at),
        retained_stored_bytes: reports.compression().shrink(all_copies(reports, retained)),
        chunked_upload_bytes: reports.sum(|report| report.chunked_upload_bytes),
        chunked_upload_new_bytes: reports.sum(|report| report.chunked_upload_new_bytes),
    }
}

/// Returns the leader's census or, until it has one, the newest census of a former leader. Choosing
/// by timestamp alone would let a clock that was ahead keep an old census in force.
fn latest_census(reports: &MemberReports) -> Option<Census> {
    let leaders = reports.leader().and_then(|id| reports.report(id)?.census);
    let all = reports.responding().filter_map(|(_, report)| report.census);
    leaders.or_else(|| all.max_by_key(|census| census.at))
}

/// Returns the logical bytes that the last retention pass retained. This serves as an upper bound
/// while there is no census.
fn retained_by_rules(reports: &MemberReports) -> u64 {
    let rows = reports.view.state().retention.usage.rules.iter();
    let retained = rows.filter(|row| row.name != NO_RULE).map(|row| row.bytes);
    retained.fold(0, u64::saturating_add)
}

/// Multiplies the size of one copy by the number of copies on the responding nodes, which are the
/// nodes that the other statistics cover.
fn all_copies(reports: &MemberReports, bytes: u64) -> u64 {
    let slots: usize = reports.view.current().map_or(0, |current| {
        reports
            .responding()
            .map(|(id, _)| current.slots_of(id))
            .sum()
    });
    let bytes = u128::from(bytes) * slots as u128 / SLOTS as u128;
    bytes.try_into().unwrap_or(u64::MAX)
}
