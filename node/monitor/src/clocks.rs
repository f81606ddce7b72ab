//! Compares the wall clocks of the members. No node is trusted to have the right time, not even the
//! one that serves the request.

use weir_core::{clock::unix_now, report::Report, types::units::display::duration_text};
use weir_metadata::placement::degraded::Degraded;

use crate::member_reports::MemberReports;

/// Maximum clock offset that is tolerated without a report. Reports arrive up to two seconds apart,
/// and synchronised clocks differ by much less.
const TOLERANCE_SECONDS: u64 = 60;

/// Returns the median of the members' clocks at the time of their reports, in Unix seconds.
pub(crate) fn median_reported_time(reports: &MemberReports) -> u64 {
    let clocks = reports.responding().filter_map(|(_, report)| clock(report));
    let mut clocks: Vec<_> = clocks.collect();
    clocks.sort_unstable();
    match clocks.len() {
        0 => unix_now(),
        count => clocks[(count - 1) / 2].midpoint(clocks[count / 2]),
    }
}

/// Returns the seconds by which a node's clock is ahead of `now`. The result is negative if it is
/// behind.
pub(crate) fn offset_seconds(report: &Report, now: u64) -> Option<i64> {
    let offset = i128::from(clock(report)?) - i128::from(now);
    Some(offset.clamp(i64::MIN.into(), i64::MAX.into()) as i64)
}

/// Returns one degradation for each node whose clock differs from the majority's. If no majority
/// agrees, returns a single degradation that blames no particular node.
pub(crate) fn wrong_clocks(reports: &MemberReports) -> Vec<Degraded> {
    let now = median_reported_time(reports);
    let mut offsets: Vec<_> = (reports.responding())
        .filter_map(|(id, report)| Some((offset_seconds(report, now)?, id)))
        .collect();
    offsets.sort_unstable();
    let wrong = offsets
        .iter()
        .filter(|(offset, _)| offset.unsigned_abs() > TOLERANCE_SECONDS);
    if let [(min_offset, slowest), .., (max_offset, fastest)] = offsets[..]
        && 2 * wrong.clone().count() >= offsets.len()
    {
        let what = format!(
            "the clocks disagree: that of {} is {} ahead of that of {}",
            reports.name(fastest),
            duration_text(max_offset.abs_diff(min_offset)),
            reports.name(slowest),
        );
        return vec![Degraded::new(
            "clocks",
            "P14",
            what,
            "they are synchronized",
        )];
    }
    let entry = |(offset, id): &(i64, _)| {
        let what = format!(
            "the clock of {} is {} {} the other nodes",
            reports.name(*id),
            duration_text(offset.unsigned_abs()),
            if *offset > 0 { "ahead of" } else { "behind" },
        );
        Degraded::new(format!("clock:{id}"), "P14", what, "it is synchronized")
    };
    wrong.map(entry).collect()
}

/// Returns a node's wall clock, if its report includes it.
fn clock(report: &Report) -> Option<u64> {
    (report.unix_seconds > 0).then_some(report.unix_seconds)
}
