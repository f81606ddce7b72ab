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
