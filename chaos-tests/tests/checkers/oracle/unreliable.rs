//! Protects: only the responses that a power cut makes unreliable are discounted.

use weir_chaos_tests::checkers::{
    history::{Kind, Operation, Outcome},
    oracle::unreliable::{Cut, MAX_RECORDING_DELAY_MICROS, UnreliableSpans},
};

use crate::operations::done;

const fn cut(node: usize, from: u64, to: u64) -> Cut {
    Cut { node, from, to }
}

fn completed(kind: Kind, end: u64) -> Operation {
    done(kind, end, end - 1, end)
}

#[test]
fn power_cuts_of_one_machine_affect_no_responses() {
    let unreliable = UnreliableSpans::of(&[cut(1, 10, 20), cut(1, 500, 510)]);
    assert_eq!(unreliable, UnreliableSpans::default());
    assert!(!unreliable.covers(15));
}

#[test]
fn responses_during_simultaneous_power_cuts_are_discounted() {
    let unreliable = UnreliableSpans::of(&[cut(1, 100, 110), cut(2, 100, 130)]);
    let late = 130 + MAX_RECORDING_DELAY_MICROS;
    let history: Vec<_> = [(Kind::Write, 99), (Kind::Write, 100), (Kind::Write, late)]
        .into_iter()
        .chain([(Kind::Write, late + 1), (Kind::Read, 98)])
        .chain([(Kind::Read, 120), (Kind::Ask, late)])
        .map(|(kind, end)| completed(kind, end))
        .collect();
    let left = unreliable.discount(&history);
    let outcomes: Vec<_> = left.iter().map(|one| (one.end, one.outcome)).collect();
    let expected = [
        (99, Outcome::Ok),
        (100, Outcome::Unknown),
        (late, Outcome::Unknown),
        (late + 1, Outcome::Ok),
        (98, Outcome::Ok),
    ];
    assert_eq!(outcomes, expected);
}

/// A request may have stored one copy on each machine. Responses during the second power cut
/// are unreliable. Those during the first are not, because the second machine still had its
/// copy then.
#[test]
fn only_the_second_of_two_close_power_cuts_affects_responses() {
    let close = UnreliableSpans::of(&[cut(1, 100, 110), cut(2, 5_000_000, 5_000_010)]);
    assert!(close.covers(5_000_005) && !close.covers(105));
    let apart = UnreliableSpans::of(&[cut(1, 100, 110), cut(2, 20_000_000, 20_000_010)]);
    assert_eq!(apart, UnreliableSpans::default());
}
