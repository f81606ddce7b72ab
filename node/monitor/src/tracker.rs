//! Degradations that are remembered between polls, and how long each has lasted.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use parking_lot::Mutex;
use weir_metadata::placement::degraded::Degraded;

use super::{build_reserve::Waiting, hidden_pins::HiddenPins};
use crate::status::{DegradedGuarantee, guarantee_name};

/// Tracks the start times of degradations. A degradation is forgotten as soon as one poll does not
/// find it.
#[derive(Default)]
pub struct Tracker {
    // A blocking mutex: held for map operations only, never across an await.
    since: Mutex<BTreeMap<String, Instant>>,
    // A blocking mutex: held to copy or replace the pointer.
    hidden_pins: Mutex<Arc<HiddenPins>>,
    // A blocking mutex: held to copy or replace the value.
    waiting: Mutex<Waiting>,
    pub(super) rule_faults: super::rule_faults::RuleFaults,
}

impl Tracker {
    /// Returns the result of the latest search for pinned refs that are misses for clients.
    pub(super) fn hidden_pins(&self) -> Arc<HiddenPins> {
        Arc::clone(&self.hidden_pins.lock())
    }

    pub(super) fn record_hidden_pins(&self, hidden: HiddenPins) {
        if hidden.count > self.hidden_pins().count
            && let Some((first, reason)) = hidden.named.first()
        {
            tracing::warn!(count = hidden.count, uri = ?first.uri, %reason, "pinned refs are misses for clients");
        }
        *self.hidden_pins.lock() = Arc::new(hidden);
    }

    /// Returns the latest count of the refs that wait for space under `build_reserve`.
    pub(super) fn waiting(&self) -> Waiting {
        *self.waiting.lock()
    }

    pub fn record_waiting(&self, waiting: Waiting) {
        *self.waiting.lock() = waiting;
    }

    /// Records the degradations that a poll found.
    pub fn record(&self, now: Instant, degradations: &[Degraded]) {
        let mut since = self.since.lock();
        let known = degradations.iter().map(|entry| {
            let first = since.get(&entry.key).copied().unwrap_or(now);
            (entry.key.clone(), first)
        });
        *since = known.collect();
    }

    /// Returns the given degradations, with how long each has lasted.
    pub fn since(&self, now: Instant, degradations: &[Degraded]) -> Vec<DegradedGuarantee> {
        let since = self.since.lock();
        let entry = |entry: &Degraded| {
            let first = since.get(&entry.key).copied().unwrap_or(now);
            DegradedGuarantee {
                promise: entry.promises.into(),
                promise_names: names(entry.promises),
                what: entry.what.clone(),
                since_seconds: now.saturating_duration_since(first).as_secs(),
                until: entry.until.clone(),
                remedy: String::new(),
            }
        };
        degradations.iter().map(entry).collect()
    }
}

/// Returns the names of the guarantees in a list of numbers such as `P1, P2`.
fn names(numbers: &str) -> Vec<String> {
    let names = numbers.split(", ").filter_map(guarantee_name);
    names.map(str::to_owned).collect()
}
