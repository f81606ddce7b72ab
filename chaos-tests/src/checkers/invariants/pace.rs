//! Throughput of a cluster while one of its nodes is slow.
//!
//! Source: P1 and P3 (a response needs only a quorum, so it does not wait for the slowest node).
//! The scenario sets the limit.

use std::ops::Range;

use anyhow::{Result, ensure};

/// The minimum number of responses outside the faults for a meaningful baseline.
pub const MIN_RESPONSES: usize = 30;

/// Fails unless the throughput during `faults` is at least the fraction `min_ratio` of the
/// throughput in the rest of `work`. `ends` holds the end times of successful requests. All times
/// are microseconds on the history's clock.
pub fn check(ends: &[u64], work: &Range<u64>, faults: &Range<u64>, min_ratio: f64) -> Result<()> {
    let is_during = |end: &&u64| faults.contains(end);
    let during = ends.iter().filter(is_during).count();
    let is_baseline = |end: &&u64| work.contains(end) && !faults.contains(end);
    let baseline = ends.iter().filter(is_baseline).count();
    ensure!(
        baseline >= MIN_RESPONSES,
        "too few responses to compare: {baseline} without the faults and {during} during them"
    );
    let duration_secs = |range: &Range<u64>| range.end.saturating_sub(range.start) as f64 / 1e6;
    let per_second = |count: usize, seconds: f64| count as f64 / seconds.max(1e-6);
    let baseline = per_second(baseline, duration_secs(work) - duration_secs(faults));
    let during = per_second(during, duration_secs(faults));
    ensure!(
        during >= baseline * min_ratio,
        "{during:.1} responses per second during the faults and {baseline:.1} without them; \
         expected a ratio of at least {min_ratio:.2}"
    );
    Ok(())
}
