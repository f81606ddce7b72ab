//! Protects: a drill measures the longest outage.

use std::time::{Duration, Instant};

use weir_chaos_tests::chaos::drill::service::longest_gap;

#[test]
fn an_outage_counts_even_if_the_first_pushes_succeed() {
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let gap = |times: &[u64]| longest_gap(at(10), times.iter().map(|time| at(*time)));
    assert_eq!(gap(&[1, 14, 15]).as_secs(), 4);
    assert_eq!(gap(&[1, 11, 12, 19, 20]).as_secs(), 7);
}
