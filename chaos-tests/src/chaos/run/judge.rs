//! Selects the checker for each history.

use std::{collections::HashMap, ops::Range, time::Duration};

use serde::{Deserialize, Serialize};

use super::workloads::Kind;
use crate::{
    chaos::scenario::Reads,
    checkers::{
        history::{ABSENT, Kind as Call, Operation, Outcome},
        oracle::{
            Verdict, available, blobs, degraded, is_leased, linear, unreliable::UnreliableSpans,
        },
    },
};

/// The facts about a run that a checker needs in addition to the history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Terms {
    pub reads: Reads,
    /// `true` if no fault was injected.
    pub undisturbed: bool,
    /// The responses that the checkers must ignore.
    pub unreliable: UnreliableSpans,
    /// Lease of blobs and refs in microseconds. `None` means that they never expire.
    #[serde(default)]
    pub lease: Option<u64>,
    /// The intervals of the faults, in which a node may be missing a quorum or a closure.
    #[serde(default)]
    pub faults: Vec<Range<u64>>,
}

impl Terms {
    pub fn new(
        reads: Reads,
        faults: Vec<Range<u64>>,
        unreliable: UnreliableSpans,
        lease: Option<Duration>,
    ) -> Terms {
        Terms {
            reads,
            undisturbed: faults.is_empty(),
            faults,
            unreliable,
            lease: lease.map(|lease| lease.as_micros() as u64),
        }
    }
}

/// Checks the history of one workload.
pub fn judge(kind: Kind, terms: &Terms, history: &[Operation]) -> Verdict {
    let mut history = terms.unreliable.discount(history);
    match kind {
        Kind::Refs | Kind::Artifacts => {
            let excused = if terms.reads == Reads::Linearizable {
                &[][..]
            } else {
                &terms.faults
            };
            degraded::excuse_misses(&mut history, excused);
            if let Some(lease) = terms.lease {
                drop_unleased_reads(&mut history, lease, |read| read.value == ABSENT);
            }
            match terms.reads {
                Reads::Confirmed | Reads::Linearizable => linear::check(&history),
                Reads::Available => available::check(&history),
            }
        }
        Kind::Results => {
            degraded::excuse_unacknowledged(&mut history);
            if let Some(lease) = terms.lease {
                drop_unleased_reads(&mut history, lease, |_| true);
            }
            linear::check(&history)
        }
        Kind::Blobs | Kind::Presence => blobs::check(&history, terms.undisturbed, terms.lease),
    }
}

/// Drops reads of keys whose lease had or might have expired, because their blobs may have been
/// evicted. Eviction can cause misses for refs, and also stale responses for action results.
fn drop_unleased_reads(
    history: &mut Vec<Operation>,
    lease: u64,
    may_be_evicted: impl Fn(&Operation) -> bool,
) {
    let mut pushes: HashMap<u32, Vec<Operation>> = HashMap::new();
    for push in &*history {
        if push.kind == Call::Write && push.outcome == Outcome::Ok {
            pushes.entry(push.key).or_default().push(*push);
        }
    }
    history.retain(|op| {
        // A push leases all blobs that it refers to.
        let holds = |push: &Operation| is_leased(push, op, Some(lease));
        let is_evictable_read = op.kind == Call::Read && may_be_evicted(op);
        !is_evictable_read || pushes.get(&op.key).is_some_and(|all| all.iter().any(holds))
    });
}
