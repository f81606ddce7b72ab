//! Admission control for all protocols of a port: memory, fair scheduling and rate limits.
//!
//! One rule keeps slow clients from stalling others (docs/design/clients.md#slow-clients):
//!
//! > Memory that a call waits for is held only while the node works. Memory that is held while
//! > waiting for a client is optional.
//!
//! So a transfer first tries to reserve the memory that lets it stream
//! ([`memory_budget::Share::try_reserve`]). If there is none to spare, it continues without. The bytes of
//! a request then wait in a [`backlog`] on disk, and a [`download`] reads its blob in short bursts.
//!
//! A call must never wait for a budget from which it already holds a working permit, so requests
//! and responses have separate budgets.

use std::{sync::Arc, time::Duration};

use weir_core::memory::MemoryShares;

use self::{calls::Callers, compressors::Compressors, memory_budget::MemoryBudget, usage::Usage};
use crate::{
    config::ApiConfig,
    spool::{SPOOL_BYTES, Spool},
};

pub mod backlog;
pub mod calls;
pub mod compressors;
pub mod download;
pub mod memory_budget;
mod rates;
pub mod request;
pub mod response;
#[cfg(test)]
mod tests;
pub mod usage;

/// The bytes of memory that one request byte takes on a node, averaged over a cluster. The node
/// receives and decodes it, and as an owner also receives copies from two other gateways.
pub const COPIES: u64 = 4;

/// The budget multiplier for a request that is decoded into lists. An empty entry takes two bytes
/// on the wire and up to 48 in memory.
pub const LIST_WEIGHT: u64 = 8;

/// The memory that each call may use without a permit. It is accounted for in the `calls` share.
pub const OWN_BYTES: u64 = 16 << 10;

/// The request memory that one caller may hold per core while other callers are active. It is
/// enough to keep disks and links busy, but small enough that the others' writes do not queue long
/// behind it.
const CONTENDED_BYTES: u64 = 4 << 20;

/// The memory budgets and caller accounts of a port, shared by all its services.
pub struct Limits {
    pub requests: MemoryBudget,
    pub responses: MemoryBudget,
    /// The budget for SpliceBlob calls, which may read for minutes and must not keep downloads
    /// waiting.
    pub splices: MemoryBudget,
    /// The budget for blobs in transit from an upstream or the archive, which may be slow.
    pub transfers: MemoryBudget,
    /// The budget for backlogs in temporary files. Only half of a budget can be reserved, so the
    /// rest of the spool is left to transfers.
    spooled: MemoryBudget,
    spool: Spool,
    callers: Callers,
    usage: Usage,
    pub compressors: Compressors,
    /// The threads that compress for slow links unasked, or `None` if compression is turned off.
    pub spare_compressors: Option<Compressors>,
    pub max_result_bytes: u64,
    stall: Duration,
}

impl Limits {
    /// Creates the limits for a client port, with temporary files in the system's temporary
    /// directory.
    pub fn new(config: &ApiConfig) -> Arc<Self> {
        Self::for_clients(config, Spool::default())
    }

    pub fn for_clients(config: &ApiConfig, spool: Spool) -> Arc<Self> {
        Self::within(config.memory_shares(), config, spool)
    }

    /// Creates separate limits for the admin port, so that clients cannot lock operators out.
    pub fn for_operators(config: &ApiConfig, spool: Spool) -> Arc<Self> {
        let shares = config.memory_shares();
        let shares = MemoryShares {
            requests: shares.operators / 2,
            responses: shares.operators / 2,
            ..shares
        };
        Self::within(shares, config, spool)
    }

    fn within(shares: MemoryShares, config: &ApiConfig, spool: Spool) -> Arc<Self> {
        let budget = |bytes, contended_limit| {
            MemoryBudget::new(bytes, contended_limit, config.overload_timeout())
        };
        let callers = Callers::new(config.calls_per_caller, shares.calls);
        Arc::new(Self {
            requests: budget(shares.requests, CONTENDED_BYTES * callers.cores as u64),
            responses: budget(shares.responses, u64::MAX),
            splices: budget(shares.splices, u64::MAX),
            transfers: budget(shares.transfers, u64::MAX),
            spooled: budget(SPOOL_BYTES, u64::MAX),
            spool,
            callers,
            usage: Usage::default(),
            compressors: Compressors::default(),
            spare_compressors: config.compression.then(Compressors::on_half_the_cores),
            max_result_bytes: config.max_result_bytes,
            stall: config.stall(),
        })
    }

    /// Returns the bytes in use for each memory share that admission control tracks, with the
    /// share's name.
    pub fn memory_in_use(&self) -> [(&'static str, u64); 5] {
        [
            ("calls", self.callers.used_bytes()),
            ("requests", self.requests.used_bytes()),
            ("responses", self.responses.used_bytes()),
            ("splices", self.splices.used_bytes()),
            ("transfers", self.transfers.used_bytes()),
        ]
    }

    /// Returns the number of bytes buffered in temporary files for slow clients.
    pub(crate) fn spooled_bytes(&self) -> u64 {
        self.spooled.used_bytes()
    }

    pub fn usage(&self) -> &Usage {
        &self.usage
    }
}
