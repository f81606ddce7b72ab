//! Identifies responses near power cuts that prove nothing.
//!
//! A sync that is in progress when a machine loses power may be reported as complete and still be
//! lost. One such sync is harmless, because an acknowledged blob has other copies. But several
//! machines may lose power so close together that one request depends on more than one of them.
//! Responses from those moments do not count: a write gets an unknown outcome, and a read is
//! ignored. Responses from before the first power cut was requested count in full.

use serde::{Deserialize, Serialize};

use crate::checkers::history::{Kind, Operation, Outcome};

/// The maximum duration of a request, in microseconds. Power cuts that are further apart cannot
/// affect the same request.
const MAX_REQUEST_MICROS: u64 = 10_000_000;

/// The maximum time, in microseconds, between a node sending a response and the client recording
/// it. Both may have to wait for a CPU.
pub const MAX_RECORDING_DELAY_MICROS: u64 = 1_000_000;

/// A power cut of one machine. Times are microseconds of the run's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cut {
    pub node: usize,
    /// The time at which the power cut was requested.
    pub from: u64,
    /// The time at which the node's process had exited.
    pub to: u64,
}

/// The time spans in which responses are unreliable.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnreliableSpans(Vec<(u64, u64)>);

impl UnreliableSpans {
    /// Returns the spans in which these power cuts make responses unreliable.
    #[must_use]
    pub fn of(cuts: &[Cut]) -> UnreliableSpans {
        let in_doubt = |cut: &&Cut| {
            cuts.iter().any(|other| {
                other.node != cut.node
                    && other.from <= cut.to
                    && cut.from <= other.to.saturating_add(MAX_REQUEST_MICROS)
            })
        };
        let cuts = cuts.iter().filter(in_doubt);
        let span = |cut: &Cut| (cut.from, cut.to.saturating_add(MAX_RECORDING_DELAY_MICROS));
        UnreliableSpans(cuts.map(span).collect())
    }

    /// Returns `true` if a response at this time is unreliable.
    #[must_use]
    pub fn covers(&self, at: u64) -> bool {
        self.0.iter().any(|(from, to)| (*from..=*to).contains(&at))
    }

    /// Returns the history without the unreliable reads, and with the unreliable writes marked as
    /// unknown.
    #[must_use]
    pub fn discount(&self, history: &[Operation]) -> Vec<Operation> {
        let evidence = |operation: &Operation| {
            let mut operation = *operation;
            if operation.outcome == Outcome::Ok && self.covers(operation.end) {
                match operation.kind {
                    Kind::Write | Kind::Delete => operation.outcome = Outcome::Unknown,
                    Kind::Read | Kind::Ask => return None,
                }
            }
            Some(operation)
        };
        history.iter().filter_map(evidence).collect()
    }
}
