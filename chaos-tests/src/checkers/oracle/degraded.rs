//! Responses that are allowed only because a cluster is degraded. They are removed from a history
//! before it is checked; all other responses are checked as in a healthy cluster.

use std::{collections::HashMap, ops::Range};

use crate::checkers::history::{ABSENT, Kind, Operation, Outcome, UNCONFIRMED};

/// Removes the unconfirmed misses that overlap a fault, and turns the others into plain misses,
/// because a healthy cluster must not return a false miss.
pub fn excuse_misses(history: &mut Vec<Operation>, faults: &[Range<u64>]) {
    history.retain_mut(|op| {
        if op.kind != Kind::Read || op.value != UNCONFIRMED {
            return true;
        }
        op.value = ABSENT;
        let overlaps = |fault: &Range<u64>| op.start < fault.end && fault.start <= op.end;
        !faults.iter().any(overlaps)
    });
}

/// Removes the reads that found an update which had started but was never acknowledged. Reads need
/// no write quorum, so such an update may be visible and then disappear.
pub fn excuse_unacknowledged(history: &mut Vec<Operation>) {
    let is_unacknowledged =
        |op: &&Operation| op.kind == Kind::Write && op.outcome == Outcome::Unknown;
    let updates = history.iter().filter(is_unacknowledged);
    let starts: HashMap<_, _> = updates.map(|op| ((op.key, op.value), op.start)).collect();
    history.retain(|op| {
        let start = starts.get(&(op.key, op.value));
        op.kind != Kind::Read || start.is_none_or(|start| op.end < *start)
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::oracle::{
        available, linear,
        simulated::{hit, miss, write},
    };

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
}
