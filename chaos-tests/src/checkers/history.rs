//! Histories of operations: the requests that clients sent and the responses that they received.
//!
//! An [`Operation`] takes 40 bytes and has no heap allocations, so millions of them fit into
//! memory. Histories are stored as JSON lines, one operation per line in order of completion, and
//! can be read without this crate.
//!
//! All times are microseconds on one monotonic [`Clock`]. Operations from different clocks must not
//! be mixed.

use std::{
    fmt,
    fs::File,
    io::{BufRead, BufReader, BufWriter, Write},
    path::Path,
    sync::Arc,
    time::Instant,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Value of an absent key.
pub const ABSENT: u64 = 0;

/// Value of a read that missed, if the node reported that it could not confirm the miss.
pub const UNCONFIRMED: u64 = u64::MAX;

/// Type of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Sets the key to the value by pushing a ref or uploading a blob.
    Write,
    /// Reads the key. The value is the one that was found.
    Read,
    /// Removes the key. The value is [`ABSENT`].
    Delete,
    /// Queries whether the key is present, without reading it. The value is 1 or [`ABSENT`].
    Ask,
}

/// Effect of an operation, as far as its client can know it (guarantee P12).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The operation happened.
    Ok,
    /// The operation did not happen.
    Failed,
    /// The operation may have happened, may happen later, or may never happen.
    Unknown,
}

/// One request by a client, and its result.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Operation {
    /// The number of the client. The operations of one client are sequential.
    pub process: u32,
    /// The number that the workload has assigned to the key.
    pub key: u32,
    pub kind: Kind,
    pub outcome: Outcome,
    /// The node that received the request, counted from 0.
    pub node: u16,
    /// The index of the URI that was used. All URIs of a key form one register, because a push
    /// changes them atomically.
    pub uri: u8,
    /// The time just before the request was sent.
    pub start: u64,
    /// The time just after the response arrived. It is meaningless if the outcome is
    /// [`Unknown`](Outcome::Unknown).
    pub end: u64,
    /// Value that was written or found; unique among the writes of a key.
    pub value: u64,
}

impl Operation {
    /// Returns `true` if this operation ended before `other` started.
    #[must_use]
    pub fn before(&self, other: &Operation) -> bool {
        self.outcome != Outcome::Unknown && self.end < other.start
    }

    /// Returns `true` if this operation may have changed its key.
    #[must_use]
    pub(crate) fn may_change(&self) -> bool {
        matches!(self.kind, Kind::Write | Kind::Delete) && self.outcome != Outcome::Failed
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation {
            process, key, node, ..
        } = self;
        let what = match self.kind {
            Kind::Write => "writes",
            Kind::Read => "reads",
            Kind::Delete => "deletes",
            Kind::Ask => "queries",
        };
        let value = match self.value {
            ABSENT => "nothing".to_owned(),
            UNCONFIRMED => "nothing, unconfirmed".to_owned(),
            value => format!("{value:#x}"),
        };
        let end = match self.outcome {
            Outcome::Unknown => "?".to_owned(),
            _ => self.end.to_string(),
        };
        let outcome = match self.outcome {
            Outcome::Ok => "",
            Outcome::Failed => ", rejected",
            Outcome::Unknown => ", outcome unknown",
        };
        write!(
            f,
            "process {process} {what} key {key} = {value} at node {node}, {} to {end} us{outcome}",
            self.start
        )
    }
}

/// The clock of a run, in microseconds since its start. All copies show the same time.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    #[must_use]
    pub fn start() -> Clock {
        Clock(Instant::now())
    }

    /// Returns the current time. It is at least 1, so that 0 precedes every operation.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.at(Instant::now())
    }

    /// Converts an instant to this clock.
    #[must_use]
    pub fn at(&self, instant: Instant) -> u64 {
        let passed = instant.saturating_duration_since(self.0).as_micros();
        u64::try_from(passed).unwrap_or(u64::MAX - 1) + 1
    }
}

/// A shared list in which clients record their operations. Clones refer to the same list.
///
/// A blocking mutex is sufficient, because it is never held while waiting.
#[derive(Clone, Debug, Default)]
pub struct Recorder(Arc<Mutex<Vec<Operation>>>);

impl Recorder {
    pub fn record(&self, operation: Operation) {
        self.0.lock().push(operation);
    }

    /// Returns the number of operations recorded so far.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.lock().len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a copy of all operations recorded so far.
    #[must_use]
    pub fn snapshot(&self) -> Vec<Operation> {
        self.0.lock().clone()
    }
}

/// Writes a history to a file, one operation per line.
pub fn save(path: &Path, history: &[Operation]) -> Result<()> {
    let file = File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
    let mut out = BufWriter::new(file);
    for operation in history {
        serde_json::to_writer(&mut out, operation)?;
        out.write_all(b"\n")?;
    }
    out.flush()?;
    Ok(())
}

/// Reads a history that [`save`] wrote. If a line is invalid, the error includes its number.
pub fn load(path: &Path) -> Result<Vec<Operation>> {
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut lines = BufReader::new(file);
    let mut line = String::new();
    let mut history = Vec::new();
    while lines.read_line(&mut line)? > 0 {
        let operation = serde_json::from_str(&line)
            .with_context(|| format!("{} line {}", path.display(), history.len() + 1))?;
        history.push(operation);
        line.clear();
    }
    Ok(history)
}
