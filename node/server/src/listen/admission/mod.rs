//! Admission control for all protocols of a port: memory, fair turns and rate limits.
//!
//! One rule keeps slow clients from stalling others (docs/adr/0037):
//!
//! > Memory that a call waits for is held only while the node works. Memory that is held while a
//! > client is waited for is optional.
//!
//! So a transfer first tries to [keep](memory_budget::Share::keep) the memory that lets it stream.
//! If there is none to spare, it goes on without. The bytes of a request then wait in a
//! [`backlog`] on disk, and a [`download`] reads its blob in short turns.
//!
//! A call never waits for a budget of which it holds a working permit, so requests and responses
//! have one each.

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

/// Bytes of memory that a byte of a request takes on a node, on average over a cluster: it is
/// received and decoded, and as an owner the node receives the copies of two other gateways.
pub const COPIES: u64 = 4;

/// Weight in the budget of a request that is decoded into lists: an empty entry takes two bytes on
/// the wire and up to 48 in memory.
pub const LIST_WEIGHT: u64 = 8;

/// Memory that each call has without asking a budget. It is part of the share of calls.
pub const OWN_BYTES: u64 = 16 << 10;

/// Memory of one caller's requests for each core, while others have some too: enough to keep disks
/// and links busy, and so little that the others' writes do not queue long behind it.
const CONTENDED_BYTES: u64 = 4 << 20;

/// The budgets and callers of a port, shared by all its services.
pub struct Limits {
    pub requests: MemoryBudget,
    pub responses: MemoryBudget,
    /// Of SpliceBlob calls, which may read for minutes and must not keep downloads waiting.
    pub splices: MemoryBudget,
    /// Of blobs on their way from an upstream or the archive, which may be slow.
    pub transfers: MemoryBudget,
    /// Of backlogs in temporary files. Only half of a budget can be kept, so the rest of the spool
    /// is left to transfers.
    spooled: MemoryBudget,
    spool: Spool,
    callers: Callers,
    usage: Usage,
    pub compressors: Compressors,
    pub max_result_bytes: u64,
    stall: Duration,
}

impl Limits {
    /// With temporary files in the system's directory for them.
    pub fn new(config: &ApiConfig) -> Arc<Self> {
        Self::for_clients(config, Spool::default())
    }

    pub fn for_clients(config: &ApiConfig, spool: Spool) -> Arc<Self> {
        Self::within(config.memory_shares(), config, spool)
    }

    /// Limits of their own for the admin port: clients must not be able to lock operators out.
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
        let budget = |bytes, depth| MemoryBudget::new(bytes, depth, config.overload_patience());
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
            max_result_bytes: config.max_result_bytes,
            stall: config.stall(),
        })
    }

    /// Bytes in use, by the names of the shares of memory that are counted here.
    pub fn memory_in_use(&self) -> [(&'static str, u64); 5] {
        [
            ("calls", self.callers.used_bytes()),
            ("requests", self.requests.used_bytes()),
            ("responses", self.responses.used_bytes()),
            ("splices", self.splices.used_bytes()),
            ("transfers", self.transfers.used_bytes()),
        ]
    }

    /// Bytes of slow clients that wait in temporary files.
    pub fn spooled_bytes(&self) -> u64 {
        self.spooled.used_bytes()
    }

    pub fn usage(&self) -> &Usage {
        &self.usage
    }
}
