//! Protects: the oracle of available reads rejects invented hits and false misses.

use weir_chaos_tests::checkers::{history::Operation, oracle::available};

use crate::operations::{Variants, delete, hit, miss, write};

fn check(history: &[Operation], good: bool) {
    let verdict = available::check(history);
    assert_eq!(verdict.ensure_passed().is_ok(), good, "{verdict:?}");
}

#[test]
fn a_hit_may_be_stale_but_must_have_been_written() {
    check(&[write(1, 0, 9), write(2, 10, 19), hit(1, 30, 39)], true);
    check(
        &[
            write(1, 0, 9),
            write(2, 10, 19),
            hit(2, 20, 29),
            hit(1, 30, 39),
        ],
        true,
    );
    check(&[write(1, 0, 9), hit(7, 30, 39)], false);
    check(&[hit(1, 0, 9), write(1, 10, 19)], false);
    check(&[write(1, 0, 9).failed(), hit(1, 30, 39)], false);
    check(&[write(1, 0, 9).unknown(), hit(1, 30, 39)], true);
    check(&[hit(1, 0, 9), write(1, 10, 19).unknown()], false);
}

#[test]
fn misses_must_be_linearizable() {
    check(&[write(1, 10, 19), miss(0, 9)], true);
    check(&[write(1, 10, 19), miss(15, 29)], true);
    check(&[write(1, 10, 19), miss(20, 29)], false);
    // A write with an unknown outcome has taken effect once its value has been read.
    check(&[write(1, 0, 9).unknown(), miss(20, 29)], true);
    check(
        &[write(1, 0, 9).unknown(), hit(1, 10, 15), miss(20, 29)],
        false,
    );
    // The value is read while the push is still running.
    check(&[write(1, 0, 99), hit(1, 10, 15), miss(20, 29)], false);
    check(&[write(1, 0, 99), hit(1, 10, 25), miss(20, 29)], true);
}

#[test]
fn a_miss_after_a_delete_is_accepted() {
    check(&[write(1, 0, 9), delete(10, 19), miss(20, 29)], true);
    check(&[write(1, 0, 9), delete(10, 19), hit(1, 20, 29)], true);
    check(&[delete(0, 9), write(1, 10, 19), miss(20, 29)], false);
}
