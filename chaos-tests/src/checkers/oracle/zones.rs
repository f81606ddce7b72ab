//! Checks by sorting the linearizability of a register whose reads identify the write that they saw
//! (Gibbons and Korach, "Testing shared memories", 1997).
//!
//! A write and the reads of its value form a cluster: no other write can be ordered between them.
//! Only two times of a cluster matter, the first end `f` and the last start `s` of its operations.
//! Cluster A must precede B if some operation of A ends before some operation of B starts: `f(A) <
//! s(B)`. A history is possible if and only if no read ends before its write starts, and no two
//! clusters must each precede the other.
//!
//! ```text
//!   f < s  forward: the register has the value from f to s; no two such zones may overlap
//!   s ≤ f  backward: the register needs the value at only one moment between s and f, which
//!          is possible unless a forward zone covers the whole interval
//! ```

use std::collections::HashMap;

use super::Violation;
use crate::checkers::history::{ABSENT, Kind, Operation, Outcome};

const UNWRITTEN_VALUE: &str = "a read found a value that nobody wrote";
const READ_BEFORE_WRITE: &str = "a read found a value before its write began";
const FALSE_MISS: &str = "a read found nothing after the key was known to be set";
const STALE_VALUE: &str = "a value was seen again after it had been replaced";

/// A write, and the first end and last start among it and its reads.
#[derive(Clone, Copy)]
struct Cluster {
    write: Operation,
    first_end: Operation,
    last_start: Operation,
}

impl Cluster {
    fn of(write: Operation) -> Cluster {
        Cluster {
            write,
            first_end: write,
            last_start: write,
        }
    }

    fn add(&mut self, read: Operation) {
        if read.end < self.first_end.end {
            self.first_end = read;
        }
        if read.start > self.last_start.start {
            self.last_start = read;
        }
    }

    fn f(&self) -> u64 {
        self.first_end.end
    }

    fn s(&self) -> u64 {
        self.last_start.start
    }

    fn is_forward(&self) -> bool {
        self.f() < self.s()
    }

    fn contradicts(&self, other: &Cluster) -> bool {
        self.f() < other.s() && other.f() < self.s()
    }
}

/// Returns the first contradiction in the operations of one key, if there is one.
///
/// Writes must have unique values other than [`ABSENT`]. A write with an unknown outcome must end
/// at `u64::MAX`.
pub(super) fn violation(operations: &[Operation]) -> Option<Violation> {
    let mut clusters = HashMap::with_capacity(operations.len() / 2 + 1);
    clusters.insert(ABSENT, Cluster::of(initial_delete(operations.first()?.key)));
    for write in operations.iter().filter(|op| op.kind != Kind::Read) {
        clusters.insert(write.value, Cluster::of(*write));
    }
    for read in operations.iter().filter(|op| op.kind == Kind::Read) {
        let Some(cluster) = clusters.get_mut(&read.value) else {
            return Some(violated(UNWRITTEN_VALUE, *read, Vec::new()));
        };
        if read.end < cluster.write.start {
            return Some(violated(READ_BEFORE_WRITE, *read, vec![cluster.write]));
        }
        cluster.add(*read);
    }
    let (mut forward, backward): (Vec<Cluster>, Vec<Cluster>) =
        clusters.into_values().partition(Cluster::is_forward);
    forward.sort_unstable_by_key(|cluster| (cluster.f(), cluster.write.value));
    for pair in forward.windows(2) {
        if pair[0].contradicts(&pair[1]) {
            return Some(explain(&pair[0], &pair[1]));
        }
    }
    // Forward zones do not overlap, so only the last one that starts before a backward zone can
    // cover it.
    backward.iter().find_map(|inner| {
        let later = forward.partition_point(|outer| outer.f() < inner.s());
        let outer = forward.get(later.checked_sub(1)?)?;
        outer.contradicts(inner).then(|| explain(outer, inner))
    })
}

/// Returns a delete at time 0, which represents the key's initial absence.
fn initial_delete(key: u32) -> Operation {
    Operation {
        process: u32::MAX,
        key,
        kind: Kind::Delete,
        outcome: Outcome::Ok,
        node: 0,
        uri: 0,
        start: 0,
        end: 0,
        value: ABSENT,
    }
}

fn explain(one: &Cluster, other: &Cluster) -> Violation {
    let ends = [
        one.first_end,
        one.last_start,
        other.first_end,
        other.last_start,
    ];
    let reads = ends.iter().filter(|op| op.kind == Kind::Read);
    // Writes alone cannot contradict each other, so at least one of the operations is a read.
    let impossible = *reads.max_by_key(|op| op.start).unwrap_or(&other.last_start);
    let mut because: Vec<Operation> = Vec::new();
    for op in ends.iter().chain([&one.write, &other.write]) {
        if *op != impossible && op.start > 0 && !because.contains(op) {
            because.push(*op);
        }
    }
    because.sort_by_key(|op| (op.start, op.end));
    let rule = if impossible.value == ABSENT {
        FALSE_MISS
    } else {
        STALE_VALUE
    };
    violated(rule, impossible, because)
}

fn violated(rule: &'static str, impossible: Operation, because: Vec<Operation>) -> Violation {
    Violation {
        key: impossible.key,
        rule,
        impossible,
        because,
    }
}
