//! Protects: only the responses that a degraded cluster may give are excused.

use weir_chaos_tests::checkers::{
    history::UNCONFIRMED,
    oracle::{
        available,
        degraded::{excuse_misses, excuse_unacknowledged},
        linear,
    },
};

use crate::operations::{Variants, hit, miss, write};

#[test]
fn a_false_miss_is_allowed_only_if_it_is_unconfirmed_and_during_a_fault() {
    let passes = |read| {
        let mut history = vec![write(1, 0, 9), read];
        excuse_misses(&mut history, &[100..200, 500..600]);
        available::check(&history).ensure_passed().is_ok()
    };
    assert!(passes(hit(UNCONFIRMED, 90, 110)));
    assert!(passes(hit(UNCONFIRMED, 590, 610)));
    assert!(!passes(hit(UNCONFIRMED, 20, 90)));
    assert!(!passes(hit(UNCONFIRMED, 200, 210)));
    assert!(!passes(miss(110, 120)));
}

#[test]
fn only_an_unacknowledged_update_may_be_seen_and_vanish() {
    let passes = |update, seen| {
        let mut history = vec![write(1, 0, 9), update, seen, hit(1, 50, 59)];
        excuse_unacknowledged(&mut history);
        linear::check(&history).ensure_passed().is_ok()
    };
    assert!(passes(write(2, 20, 29).unknown(), hit(2, 30, 39)));
    assert!(!passes(write(2, 20, 29), hit(2, 30, 39)));
    assert!(!passes(write(2, 20, 29).unknown(), hit(2, 10, 19)));
}
