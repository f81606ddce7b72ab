//! Checks refs under `refs.reads = "available"` (guarantee P4): a hit may be stale if the responding
//! node lags behind, but a majority confirms a miss.
//!
//! - A hit returns a value whose push started before the response and did not fail.
//! - A miss is linearizable: the key was absent at some moment between the request and the
//!   response. Even a stale hit proves that its push had taken effect by the time of that response,
//!   so a later miss is a violation.
//!
//! Unconfirmed misses during faults are removed before this check: see
//! [`degraded`](super::degraded).
//!
//! Monotonic reads are not guaranteed, either per node or per client. A restarted node may lag
//! further behind than before.

use std::collections::HashMap;

use super::{Verdict, frontier, linear, per_key};
use crate::checkers::history::{ABSENT, Kind, Operation, Outcome};

/// Checks a history of refs that were read in mode `available`.
#[must_use]
pub fn check(history: &[Operation]) -> Verdict {
    let mut verdict = Verdict::default();
    per_key(history, |key, operations| {
        verdict.keys += 1;
        verdict.operations += operations.len();
        // Only the first hit of each value matters: a push that started before the first response
        // also started before the later ones.
        let mut hits: HashMap<u64, Operation> = HashMap::new();
        for read in operations.iter().filter(|op| is_hit(op)) {
            let first = hits.entry(read.value).or_insert(*read);
            if read.end < first.end {
                *first = *read;
            }
        }
        // A push whose value was read had taken effect by the end of that read.
        let effects = operations.iter().filter(|op| !is_hit(op)).map(|op| {
            let Some(hit) = hits.get(&op.value).filter(|_| op.may_change()) else {
                return *op;
            };
            let end = match op.outcome {
                Outcome::Unknown => hit.end,
                _ => op.end.min(hit.end),
            };
            Operation {
                end,
                outcome: Outcome::Ok,
                ..*op
            }
        });
        let effects: Vec<Operation> = effects.collect();
        // Each hit is checked against its own push alone, to decide whether it was possible at all.
        let hit_alone = hits.values().find_map(|hit| {
            let mut pair: Vec<Operation> = operations
                .iter()
                .filter(|op| op.value == hit.value && op.kind == Kind::Write)
                .copied()
                .collect();
            pair.push(*hit);
            impossible(&pair)
        });
        match hit_alone {
            Some(violation) => verdict.violations.push(violation),
            None => match linear::judge(&effects) {
                frontier::Outcome::Possible => {}
                frontier::Outcome::Impossible(violation) => verdict.violations.push(*violation),
                frontier::Outcome::Undecided => verdict.undecided.push(key),
            },
        }
    });
    verdict
}

fn is_hit(op: &Operation) -> bool {
    op.kind == Kind::Read && op.outcome == Outcome::Ok && op.value != ABSENT
}

fn impossible(operations: &[Operation]) -> Option<super::Violation> {
    match linear::judge(operations) {
        frontier::Outcome::Impossible(violation) => Some(*violation),
        _ => None,
    }
}
