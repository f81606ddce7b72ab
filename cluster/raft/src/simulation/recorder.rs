//! Records a simulation's trace and counts, and checks the invariants that must hold at all times.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use weir_core::Digest;

use super::{Outcome, history::History, results::Updates};
use crate::Applied;

/// Event counts, used to check that a run exercised the cluster.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Counts {
    pub(crate) messages: u64,
    pub(crate) faults: u64,
    pub(crate) changes: u64,
    pub(crate) responses: u64,
    /// Number of ref responses that were checked, including the final reads through each node.
    pub(crate) refs: u64,
    pub(crate) indeterminate: u64,
}

/// Records the events of a run. Clones share the record.
#[derive(Clone)]
pub(super) struct Recorder {
    begun: Instant,
    // A blocking mutex: held for short synchronous sections.
    record: Arc<Mutex<Record>>,
}

#[derive(Default)]
pub(super) struct Record {
    pub(super) trace: String,
    violations: Vec<String>,
    pub(super) counts: Counts,
    pub(super) history: History,
    pub(super) updates: Updates,
    /// Blobs that were acknowledged.
    pub(super) blobs: Vec<Digest>,
    /// The list record, chunk table and chunks of each acknowledged blob that is chunked.
    pub(super) parts: BTreeMap<Digest, Vec<Digest>>,
    /// Leader of each term.
    leaders: BTreeMap<u64, usize>,
    /// Checksum of the state at each applied index, and the first node that had it.
    applied: BTreeMap<u64, (u32, usize)>,
}

impl Record {
    /// Returns the digests that the stores must hold for the acknowledged blobs.
    pub(super) fn stored(&self) -> BTreeSet<Digest> {
        let whole = self
            .blobs
            .iter()
            .filter(|digest| !self.parts.contains_key(digest));
        whole
            .chain(self.parts.values().flatten())
            .copied()
            .collect()
    }
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self {
            begun: Instant::now(),
            record: Arc::default(),
        }
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Forgets past leaders and applied states, as a cluster does when its volumes are restored.
    pub(super) fn forget_history(&self) {
        let mut record = self.record();
        record.leaders.clear();
        record.applied.clear();
    }

    /// Adds a line to the trace.
    pub(super) fn trace(&self, line: std::fmt::Arguments<'_>) {
        let at = self.begun.elapsed().as_millis();
        let trace = &mut self.record().trace;
        // Writing to a string does not fail.
        let _ = writeln!(trace, "{at} {line}");
    }

    pub(super) fn violation(&self, what: String) {
        let line = format!("violation: {what}");
        self.record().violations.push(what);
        self.trace(format_args!("{line}"));
    }

    pub(super) fn is_good(&self) -> bool {
        self.record().violations.is_empty()
    }

    /// Records a leader, and checks that a term has only one.
    pub(super) fn leads(&self, node: usize, term: u64) {
        let known = self.record().leaders.get(&term).copied();
        match known {
            None => {
                self.record().leaders.insert(term, node);
                self.trace(format_args!("node {node} leads in term {term}"));
            }
            Some(other) if other != node => {
                self.violation(format!("nodes {other} and {node} both lead in term {term}"));
            }
            Some(_) => {}
        }
    }

    /// Checks that nodes that applied the same entries have the same state, and that an older epoch
    /// only ends once all current owners hold their blobs.
    pub(super) fn applied(&self, node: usize, applied: &Applied) {
        let index = applied.index();
        let mut text = String::new();
        let _ = write!(text, "{:?}{:?}", applied.state, applied.refs);
        // Use the history's index record in its place: the history is too long to format after each
        // transaction.
        let history = applied
            .records
            .get(&weir_metadata::records::RecordKey::HistoryIndex);
        let _ = write!(text, "{history:?}{}", applied.records.len());
        let sum = crc32c::crc32c(text.as_bytes());
        let known = self.record().applied.get(&index).copied();
        match known {
            None => {
                self.record().applied.insert(index, (sum, node));
                self.trace(format_args!("node {node} applied {index}: {sum:08x}"));
            }
            Some((other, first)) if other != sum => self.violation(format!(
                "nodes {first} and {node} differ in what they applied up to entry {index}"
            )),
            Some(_) => {}
        }
        let state = &applied.state;
        if let [only] = &*state.epochs
            && only.epoch.0 > 1
        {
            let mut owners = only
                .nodes
                .keys()
                .filter(|id| state.members.contains_key(id));
            if let Some(open) = owners.find(|id| !only.handed_off.contains(id)) {
                let epoch = only.epoch;
                self.violation(format!(
                    "epochs before {epoch} have ended, and owner {open} is missing blobs that it owns"
                ));
            }
        }
    }

    pub(super) fn outcome(&self) -> Outcome {
        let found = self.record().history.violations();
        for what in found {
            self.violation(what);
        }
        let mut record = self.record();
        record.counts.refs = record.history.calls();
        Outcome {
            trace: record.trace.clone(),
            violations: record.violations.clone(),
            simulated: self.begun.elapsed(),
            counts: record.counts,
        }
    }
}
