//! Protects: the checker detects a heap that keeps growing.

use weir_chaos_tests::checkers::invariants::heap::{by_quarter, check};

#[test]
fn steady_growth_fails_but_warming_up_and_short_peaks_do_not() {
    let passes = |heap: fn(u64) -> u64| {
        let samples = Vec::from_iter((0..100).map(heap));
        check(by_quarter(&samples).unwrap(), 20).is_ok()
    };
    assert!(!passes(|time| time));
    assert!(passes(|time| 10 * time.min(50)));
    assert!(passes(|time| if time > 90 { 1_000 } else { 0 }));
    assert!(passes(|time| if time / 25 == 2 { 0 } else { 1_000 }));
    assert!(by_quarter(&[]).is_err());
}
