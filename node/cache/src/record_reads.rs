//! State shared by all lookups in the action cache and the key-value cache.

use std::sync::Arc;

use weir_listener::{
    listen::{
        admission::{Limits, memory_budget::MemoryPermit},
        caller::Caller,
    },
    telemetry::metrics::Lookups,
};

use super::{Error, leaderless::Leaderless, readable::ReadCheck};

/// Memory that is reserved to read a record, whose size is not known beforehand. Few records are
/// larger, and a reservation this small never queues behind bulk transfers.
pub(super) const RECORD_BYTES: u64 = 128 << 10;

/// The checks, limits and counters of lookups. Cheap to clone.
#[derive(Clone)]
pub(super) struct RecordReads {
    pub(super) readable: ReadCheck,
    pub(super) leaderless: Leaderless,
    pub(super) limits: Arc<Limits>,
    pub(super) lookups: Lookups,
}

impl RecordReads {
    /// Waits for memory from the caller's share of the budget for responses.
    pub(super) async fn reserve(&self, caller: &Caller, bytes: u64) -> Result<MemoryPermit, Error> {
        Ok(self
            .limits
            .responses
            .share_of(caller)
            .acquire(bytes)
            .await?)
    }
}
