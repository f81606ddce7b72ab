//! Oracles, which check the responses that clients received. They are independent of how a cluster
//! works.
//!
//! ```text
//!  history    ──► linear     linearizable refs: one register per key
//!             ──► available  the weaker guarantee of `refs.reads = "available"`
//!             ──► blobs      acknowledged and present blobs are found
//!  faults     ──► degraded   responses that only a degraded cluster may give
//!  power cuts ──► unreliable the responses that a power cut makes unreliable
//!  members    ──► placement  the owners of each slot
//! ```
//!
//! Each oracle is a pure function. Its tests in `tests/checkers` include histories that it must
//! reject, which shows that it can detect violations.

pub mod available;
pub mod blobs;
pub mod degraded;
pub mod frontier;
pub mod linear;
pub mod placement;
pub mod unreliable;
mod zones;

use std::fmt;

use anyhow::{Result, bail};

use crate::checkers::history::Operation;

/// The maximum number of violations that an error lists. The count includes all of them.
const MAX_LISTED: usize = 8;

/// The reason why a history is impossible.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The affected key.
    pub key: u32,
    /// The rule that is violated.
    pub rule: &'static str,
    /// The operation whose response is impossible.
    pub impossible: Operation,
    /// A minimal set of operations that make the response impossible.
    pub because: Vec<Operation>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "key {}: {}\n  impossible: {}",
            self.key, self.rule, self.impossible
        )?;
        for operation in &self.because {
            write!(f, "\n  because:    {operation}")?;
        }
        Ok(())
    }
}

/// The result of an oracle.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// The number of operations that were checked.
    pub operations: usize,
    /// The number of keys that were checked.
    pub keys: usize,
    /// At most one violation per key, in ascending key order.
    pub violations: Vec<Violation>,
    /// Keys whose history is too complex to check within the limits of the search. A run with any
    /// such key does not pass.
    pub undecided: Vec<u32>,
}

impl Verdict {
    /// Fails if there are violations or undecided keys. The error explains the first violations.
    pub fn ensure_passed(&self) -> Result<()> {
        if let Some(count) = Some(self.violations.len()).filter(|count| *count > 0) {
            let listed: Vec<_> = self
                .violations
                .iter()
                .take(MAX_LISTED)
                .map(ToString::to_string)
                .collect();
            bail!("{count} keys have a violation\n{}", listed.join("\n"));
        }
        if !self.undecided.is_empty() {
            bail!("keys {:?} are too complex to check", self.undecided);
        }
        Ok(())
    }
}

/// Returns `true` if the guarantee that `promise` gave still holds at the end of `op`. A lease
/// lasts `lease` microseconds on the granting node's clock, and is counted from the start of the
/// request that granted it. Without a lease, the guarantee never expires.
pub(crate) fn is_leased(promise: &Operation, op: &Operation, lease: Option<u64>) -> bool {
    promise.before(op) && lease.is_none_or(|lease| op.end <= promise.start.saturating_add(lease))
}

/// Calls `judge` with the operations of each key, in ascending key order.
fn per_key(history: &[Operation], mut judge: impl FnMut(u32, &mut [Operation])) {
    let mut sorted = history.to_vec();
    sorted.sort_unstable_by_key(|operation| (operation.key, operation.start, operation.end));
    for operations in sorted.chunk_by_mut(|a, b| a.key == b.key) {
        judge(operations[0].key, operations);
    }
}
