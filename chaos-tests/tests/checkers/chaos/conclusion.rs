//! Protects: an inconclusive run neither passes nor hides a failure.

use weir_chaos_tests::chaos::cli::conclude;

#[test]
fn an_inconclusive_run_neither_passes_nor_hides_a_failure() {
    assert!(conclude(0, 0).unwrap());
    assert!(conclude(0, 1).is_err());
    assert!(!conclude(1, 1).unwrap());
}
