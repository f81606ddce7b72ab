//! Histories for the oracles' tests. They are either spelled out, or generated from a register that
//! is correct by construction and whose clients do not always learn the outcome.

use rand::{RngExt, rngs::SmallRng};

use weir_chaos_tests::checkers::history::{ABSENT, Kind, Operation, Outcome};

/// An offset for the times in tests, because time 0 precedes every operation.
const FIRST: u64 = 1;

/// Returns a successful operation on key 1.
pub(crate) fn done(kind: Kind, value: u64, start: u64, end: u64) -> Operation {
    Operation {
        process: 0,
        key: 1,
        kind,
        outcome: Outcome::Ok,
        node: 0,
        uri: 0,
        start,
        end,
        value,
    }
}

fn operation(kind: Kind, value: u64, start: u64, end: u64) -> Operation {
    done(kind, value, start + FIRST, end + FIRST)
}

pub(crate) fn write(value: u64, start: u64, end: u64) -> Operation {
    operation(Kind::Write, value, start, end)
}

pub(crate) fn delete(start: u64, end: u64) -> Operation {
    operation(Kind::Delete, ABSENT, start, end)
}

pub(crate) fn hit(value: u64, start: u64, end: u64) -> Operation {
    operation(Kind::Read, value, start, end)
}

pub(crate) fn miss(start: u64, end: u64) -> Operation {
    operation(Kind::Read, ABSENT, start, end)
}

pub(crate) fn query(value: u64, start: u64, end: u64) -> Operation {
    operation(Kind::Ask, value, start, end)
}

/// Changes one field of an operation.
pub(crate) trait Variants {
    fn unknown(self) -> Operation;
    fn failed(self) -> Operation;
    fn uri(self, uri: u8) -> Operation;
}

impl Variants for Operation {
    fn unknown(self) -> Operation {
        let outcome = Outcome::Unknown;
        Operation { outcome, ..self }
    }

    fn failed(self) -> Operation {
        let outcome = Outcome::Failed;
        Operation { outcome, ..self }
    }

    fn uri(self, uri: u8) -> Operation {
        Operation { uri, ..self }
    }
}

/// Size of a simulated history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) keys: usize,
    /// The number of clients per key.
    pub(crate) clients: usize,
    /// The number of operations per client.
    pub(crate) rounds: usize,
    /// The percentage of writes with an unknown outcome, and also of writes that fail.
    pub(crate) unknown: usize,
    /// Percentage of deletes.
    pub(crate) deletes: usize,
}

/// Returns a random history of correct registers.
pub(crate) fn simulate(shape: Shape, rng: &mut SmallRng) -> Vec<Operation> {
    let mut history = Vec::new();
    for key in 0..shape.keys {
        history.extend(simulate_key(key as u32, shape, rng));
    }
    history
}

fn simulate_key(key: u32, shape: Shape, rng: &mut SmallRng) -> Vec<Operation> {
    // Each operation is paired with the time at which it takes effect, if it ever does.
    let mut planned: Vec<(Option<u64>, Operation)> = Vec::new();
    let mut value = 0;
    for client in 0..shape.clients {
        let mut now = FIRST + rng.random_range(0..10);
        for _ in 0..shape.rounds {
            let effect = now + rng.random_range(0..20);
            let end = effect + rng.random_range(0..20);
            let kind = match rng.random_range(0..100) {
                share if share < shape.deletes => Kind::Delete,
                share if share < 50 => Kind::Write,
                _ => Kind::Read,
            };
            let mut op = Operation {
                process: client as u32,
                key,
                ..operation(kind, ABSENT, now - FIRST, end - FIRST)
            };
            let mut at = Some(effect);
            if kind == Kind::Write {
                value += 1;
                op.value = value;
            }
            if kind != Kind::Read && rng.random_range(0..100) < shape.unknown {
                op.outcome = Outcome::Unknown;
                // The write takes effect soon, long after the client gave up, or never.
                at = match rng.random_range(0..3) {
                    0 => None,
                    1 => Some(effect),
                    _ => Some(effect + rng.random_range(0..400)),
                };
            } else if kind != Kind::Read && rng.random_range(0..100) < shape.unknown {
                op.outcome = Outcome::Failed;
                at = None;
            }
            planned.push((at, op));
            now = end + rng.random_range(0..10);
        }
    }
    planned.sort_by_key(|(at, op)| (*at, op.process));
    let mut register = ABSENT;
    for (at, op) in &mut planned {
        match op.kind {
            Kind::Read => op.value = register,
            _ if at.is_some() => register = op.value,
            _ => {}
        }
    }
    planned.into_iter().map(|(_, op)| op).collect()
}

/// Changes one operation so that the history may have become impossible.
pub(crate) fn corrupt(history: &mut [Operation], rng: &mut SmallRng) {
    let other = history[rng.random_range(0..history.len())];
    let index = rng.random_range(0..history.len());
    let op = &mut history[index];
    match (rng.random_range(0..4), op.kind) {
        (0 | 1, Kind::Read) => op.value = other.value,
        (0, _) => op.outcome = Outcome::Ok,
        (1, _) => op.outcome = Outcome::Failed,
        (2, _) => {
            let length = op.end - op.start;
            op.start = other.start;
            op.end = op.start + length;
        }
        _ => op.end = op.start + (op.end - op.start) / 2,
    }
}

/// Returns `true` if a history is linearizable, by trying every order. This is obviously correct,
/// but feasible only for a few operations.
pub(crate) fn is_possible(history: &[Operation]) -> bool {
    let counted: Vec<Operation> = history
        .iter()
        .filter(|op| match op.kind {
            Kind::Ask => false,
            Kind::Read => op.outcome == Outcome::Ok,
            Kind::Write | Kind::Delete => op.outcome != Outcome::Failed,
        })
        .copied()
        .collect();
    try_orders(&counted, ABSENT)
}

fn try_orders(left: &[Operation], value: u64) -> bool {
    if left.iter().all(|op| op.outcome == Outcome::Unknown) {
        return true;
    }
    (0..left.len()).any(|index| {
        let next = left[index];
        let is_first = !left.iter().any(|other| other.before(&next));
        let fits = next.kind != Kind::Read || next.value == value;
        is_first && fits && {
            let mut rest = left.to_vec();
            rest.remove(index);
            try_orders(&rest, next.value)
        }
    })
}
