//! Protects: the checker detects too low a throughput during faults.

use weir_chaos_tests::checkers::invariants::pace::{MIN_RESPONSES, check};

#[test]
fn throughput_below_the_minimum_ratio_is_rejected() {
    let work = 0..10_000_000;
    let faults = 4_000_000..8_000_000;
    // Ten responses per second, and `during` responses in total while the faults last.
    let ends = |during: u64| -> Vec<u64> {
        let baseline = (0..100_u64).map(|at| at * 100_000 + 1);
        let mut ends: Vec<u64> = baseline.filter(|end| !faults.contains(end)).collect();
        ends.extend((0..during).map(|at| 4_000_000 + at * 4_000_000 / during));
        ends
    };
    check(&ends(40), &work, &faults, 0.8).unwrap();
    check(&ends(33), &work, &faults, 0.8).unwrap();
    assert!(check(&ends(30), &work, &faults, 0.8).is_err());
    assert!(check(&ends(1), &work, &faults, 0.8).is_err());
    check(&ends(10), &work, &faults, 0.2).unwrap();
    assert!(check(&[], &work, &faults, 0.0).is_err());
    let only_during = [faults.start; 2 * MIN_RESPONSES];
    assert!(check(&only_during, &work, &faults, 0.8).is_err());
}
