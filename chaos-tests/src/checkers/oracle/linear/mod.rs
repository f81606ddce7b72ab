//! Checks the linearizability of registers. The operations of a key must have a total order in
//! which each takes effect between its start and its end, and each read returns the last value
//! written.
//!
//! Keys are checked separately, because linearizability is a local property. All URIs of one push
//! form one key, so a push that changed them non-atomically appears as a register that returned to
//! an old value.
//!
//! - A write that failed did not happen.
//! - A write with an unknown outcome may take effect at any time after its start, or never. It is
//!   ignored if no read returned its value, because without compare-and-set nothing else can
//!   observe it.
//! - Reads without a response are ignored.
//! - Operations that end and start at the same time are concurrent.
//!
//! Values are unique among the writes of a key, so each read identifies the write that it saw. The
//! check then only needs sorting (`zones`), whereas a search over orders, as in porcupine, is
//! exponential in the number of clients. Deletes are not unique, so keys with deletes are checked
//! by a bounded search (`frontier`).

use std::collections::HashSet;

use super::{Verdict, frontier, per_key, zones};
use crate::checkers::history::{ABSENT, Kind, Operation, Outcome};

/// Checks a history of registers that are initially absent.
#[must_use]
pub fn check(history: &[Operation]) -> Verdict {
    let mut verdict = Verdict::default();
    per_key(history, |key, operations| {
        verdict.keys += 1;
        verdict.operations += operations.len();
        match judge(operations) {
            frontier::Outcome::Possible => {}
            frontier::Outcome::Impossible(violation) => verdict.violations.push(*violation),
            frontier::Outcome::Undecided => verdict.undecided.push(key),
        }
    });
    verdict
}

/// Checks the operations of one key, which must be sorted by start time.
pub(super) fn judge(operations: &[Operation]) -> frontier::Outcome {
    let relevant = relevant_operations(operations);
    if has_unique_values(&relevant) {
        match zones::violation(&relevant) {
            Some(violation) => frontier::Outcome::Impossible(Box::new(violation)),
            None => frontier::Outcome::Possible,
        }
    } else {
        frontier::search(&relevant)
    }
}

/// Returns the operations that constrain the order. Those with an unknown outcome get the end time
/// `u64::MAX`.
pub fn relevant_operations(operations: &[Operation]) -> Vec<Operation> {
    let reads = || {
        operations
            .iter()
            .filter(|op| op.kind == Kind::Read && op.outcome == Outcome::Ok)
    };
    let seen: HashSet<u64> = reads().map(|read| read.value).collect();
    operations
        .iter()
        .filter(|op| match (op.kind, op.outcome) {
            (Kind::Ask, _) | (_, Outcome::Failed) => false,
            (Kind::Read, outcome) => outcome == Outcome::Ok,
            (_, Outcome::Ok) => true,
            (_, Outcome::Unknown) => seen.contains(&op.value),
        })
        .map(|op| {
            let end = match op.outcome {
                Outcome::Unknown => u64::MAX,
                _ => op.end,
            };
            Operation { end, ..*op }
        })
        .collect()
}

/// Returns `true` if the value of each read identifies the write that it saw.
fn has_unique_values(operations: &[Operation]) -> bool {
    let mut values = HashSet::new();
    operations
        .iter()
        .filter(|op| op.kind != Kind::Read)
        .all(|op| op.value != ABSENT && values.insert(op.value))
}
