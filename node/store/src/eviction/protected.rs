//! Counts the leased and retained bytes of each namespace, which decide whether an instance may
//! exceed its share.
//!
//! Leases expire without an event, so only a scan of the index can count these bytes. Everything
//! added between two scans counts as protected.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use weir_core::throttle::DutyCycle;

use crate::{index::Index, lease_state::Moment};

/// The duty cycle of full index scans. They take at most a twentieth of the time.
pub(super) const SCAN_DUTY_CYCLE: DutyCycle =
    DutyCycle::new(19.0, Duration::from_secs(600)).at_least(Duration::from_secs(1));

/// The protected bytes of each namespace, as of the last index scan.
#[derive(Default)]
pub(super) struct ProtectedBytes {
    scanned: HashMap<u32, u64>,
    /// The cumulative bytes added to each namespace when the scan started.
    added: HashMap<u32, u64>,
    next_scan_at: Option<Instant>,
}

impl ProtectedBytes {
    pub(super) fn scan(index: &Index, moment: Moment) -> Self {
        let begun = Instant::now();
        let added = index.counts().added_bytes();
        let mut scanned = HashMap::<u32, u64>::new();
        index.each_shard(|shard| {
            let small = shard.small.iter();
            let small = small.map(|entry| {
                (
                    entry.key.namespace,
                    entry.extent.stored_len(),
                    &entry.lease_state,
                )
            });
            let large = shard.large.iter().map(|entry| {
                let namespace = entry.digest.space.namespace;
                (namespace, entry.extent.stored_len(), &entry.lease_state)
            });
            for (namespace, bytes, lease_state) in small.chain(large) {
                if lease_state.load().is_protected(moment) {
                    *scanned.entry(namespace).or_default() += bytes;
                }
            }
        });
        Self {
            scanned,
            added,
            next_scan_at: Some(Instant::now() + SCAN_DUTY_CYCLE.pause(begun.elapsed())),
        }
    }

    pub(super) fn is_current(&self) -> bool {
        self.next_scan_at.is_some_and(|at| Instant::now() < at)
    }

    pub(super) fn estimate(&self, index: &Index) -> HashMap<u32, u64> {
        let mut bytes = index.counts().added_bytes();
        for (namespace, bytes) in &mut bytes {
            let of = |all: &HashMap<u32, u64>| all.get(namespace).copied().unwrap_or(0);
            *bytes = *bytes - of(&self.added) + of(&self.scanned);
        }
        bytes
    }
}
