//! Protects: the oracle of blobs rejects lost and invented blobs.

use weir_chaos_tests::checkers::{
    history::Operation,
    oracle::blobs::{self, INVENTED, LOST},
};

use crate::operations::{Variants, hit, miss, query, write};

fn check(history: &[Operation], rule: Option<&str>) {
    let verdict = blobs::check(history, true, None);
    let found = verdict.violations.first().map(|found| found.rule);
    assert_eq!(found, rule, "{verdict:?}");
}

#[test]
fn an_acknowledged_or_present_blob_must_stay_present() {
    check(&[write(1, 0, 9), hit(1, 10, 19), query(1, 20, 29)], None);
    check(&[miss(0, 9), write(1, 5, 15), miss(6, 14)], None);
    check(&[write(1, 0, 9), miss(10, 19)], Some(LOST));
    check(&[write(1, 0, 9), query(0, 10, 19)], Some(LOST));
    check(
        &[write(1, 0, 9).unknown(), query(1, 10, 19), miss(20, 29)],
        Some(LOST),
    );
    // The outcome is unknown, so the blob may appear and disappear.
    check(
        &[write(1, 0, 9).unknown(), hit(1, 10, 19), miss(20, 29)],
        None,
    );
    // UNAVAILABLE does not mean that the blob is absent.
    check(&[write(1, 0, 9), miss(10, 19).unknown()], None);
}

#[test]
fn a_blob_may_be_reported_missing_during_a_fault() {
    let history = [write(1, 0, 9), query(0, 10, 19), hit(1, 20, 29)];
    assert!(blobs::check(&history, false, None).ensure_passed().is_ok());
    check(&history, Some(LOST));
}

#[test]
fn a_guarantee_expires_with_its_lease_unless_renewed() {
    let lost = |history: &[Operation]| {
        blobs::check(history, true, Some(50))
            .ensure_passed()
            .is_err()
    };
    assert!(lost(&[write(1, 0, 9), miss(40, 50)]));
    assert!(!lost(&[write(1, 0, 9), miss(40, 51)]));
    assert!(lost(&[write(1, 0, 9), query(1, 30, 39), miss(71, 80)]));
    assert!(!lost(&[write(1, 0, 9), hit(1, 30, 39), miss(71, 80)]));
}

#[test]
fn a_blob_found_before_its_upload_is_a_violation() {
    check(&[hit(1, 0, 9), write(1, 10, 19)], Some(INVENTED));
    check(&[write(1, 0, 9).failed(), hit(1, 10, 19)], Some(INVENTED));
    check(&[hit(1, 0, 11), write(1, 10, 19)], None);
}
