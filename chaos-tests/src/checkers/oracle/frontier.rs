//! Checks the linearizability of a register by search. This is needed for histories with deletes,
//! in which a read does not identify the write that it saw.
//!
//! The algorithm is Wing and Gong's search, in Lowe's just-in-time form. It processes events in
//! time order, and maintains the set of all states that the register may be in. A state consists of
//! the register's value and the open operations that have taken effect. When an operation ends, it
//! must have taken effect in every state that is retained, so writes are ordered only when an end
//! requires it. Reads change nothing and take effect as early as they can, which excludes no valid
//! order.
//!
//! The numbers of simultaneous states and of open operations are limited, to bound memory. If a
//! limit is exceeded, the result is "undecided".

use std::collections::HashSet;

use super::Violation;
use crate::checkers::history::{ABSENT, Kind, Operation};

/// The maximum number of simultaneous states, which take about 3 MiB.
const MAX_STATES: usize = 1 << 16;

/// The maximum number of simultaneously open operations. An operation with an unknown outcome stays
/// open forever.
const MAX_OPEN: usize = 128;

/// The maximum number of operations that an explanation lists.
const MAX_LISTED: usize = 6;

const RULE: &str = "no order of the operations explains this response";

/// Result of the search.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    Possible,
    Impossible(Box<Violation>),
    Undecided,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    value: u64,
    /// A bit mask of the open operations that have taken effect.
    done: u128,
}

struct Search<'a> {
    operations: &'a [Operation],
    /// The index of the operation that each bit of `State::done` stands for.
    open: [Option<usize>; MAX_OPEN],
    states: HashSet<State>,
}

/// Searches for a valid order of the operations of one key. Operations with an unknown outcome must
/// end at `u64::MAX`.
pub fn search(operations: &[Operation]) -> Outcome {
    let mut search = Search {
        operations,
        open: [None; MAX_OPEN],
        states: HashSet::from([State {
            value: ABSENT,
            done: 0,
        }]),
    };
    for (_, is_end, index) in events(operations) {
        if !is_end {
            if !search.begin(index) {
                return Outcome::Undecided;
            }
            continue;
        }
        let Some(next) = search.end(index) else {
            return Outcome::Undecided;
        };
        if next.is_empty() {
            return Outcome::Impossible(Box::new(search.explain(index)));
        }
        search.states = next;
    }
    Outcome::Possible
}

/// Returns all starts and ends in time order. At equal times starts come first, because such
/// operations are concurrent.
fn events(operations: &[Operation]) -> Vec<(u64, bool, usize)> {
    let mut events = Vec::with_capacity(2 * operations.len());
    for (index, operation) in operations.iter().enumerate() {
        events.push((operation.start, false, index));
        if operation.end != u64::MAX {
            events.push((operation.end, true, index));
        }
    }
    events.sort_unstable();
    events
}

impl Search<'_> {
    /// Opens an operation. Returns `false` if too many operations are open.
    fn begin(&mut self, index: usize) -> bool {
        let Some(bit) = self.open.iter().position(Option::is_none) else {
            return false;
        };
        self.open[bit] = Some(index);
        if self.operations[index].kind == Kind::Read {
            let states = std::mem::take(&mut self.states);
            self.states = states
                .into_iter()
                .map(|state| self.apply_reads(state))
                .collect();
        }
        true
    }

    /// Returns the possible states after an operation ends, or `None` if there are too many.
    fn end(&mut self, index: usize) -> Option<HashSet<State>> {
        let bit = self.open.iter().position(|open| *open == Some(index))?;
        let mut next = HashSet::new();
        let mut seen = self.states.clone();
        let mut left: Vec<State> = seen.iter().copied().collect();
        while let Some(state) = left.pop() {
            if state.done & (1 << bit) != 0 {
                next.insert(State {
                    done: state.done & !(1 << bit),
                    ..state
                });
                continue;
            }
            for (other, open) in self.open.iter().enumerate() {
                let Some(write) = open.map(|index| self.operations[index]) else {
                    continue;
                };
                if write.kind == Kind::Read || state.done & (1 << other) != 0 {
                    continue;
                }
                let after = self.apply_reads(State {
                    value: write.value,
                    done: state.done | (1 << other),
                });
                if seen.insert(after) {
                    left.push(after);
                }
            }
            if seen.len() > MAX_STATES {
                return None;
            }
        }
        self.open[bit] = None;
        Some(next)
    }

    /// Marks the open reads that found the state's value as having taken effect.
    fn apply_reads(&self, mut state: State) -> State {
        for (bit, open) in self.open.iter().enumerate() {
            let Some(operation) = open.map(|index| self.operations[index]) else {
                continue;
            };
            if operation.kind == Kind::Read && operation.value == state.value {
                state.done |= 1 << bit;
            }
        }
        state
    }

    /// Returns a violation for the operation at whose end no state remained. It lists the
    /// operations that had started by then, latest first.
    fn explain(&self, index: usize) -> Violation {
        let impossible = self.operations[index];
        let mut because: Vec<Operation> = self
            .operations
            .iter()
            .enumerate()
            .filter(|(other, op)| *other != index && op.start <= impossible.end)
            .map(|(_, op)| *op)
            .collect();
        because.sort_by_key(|op| std::cmp::Reverse((op.end, op.start)));
        because.truncate(MAX_LISTED);
        Violation {
            key: impossible.key,
            rule: RULE,
            impossible,
            because,
        }
    }
}
