//! Admission control for the requests of clients: a memory budget for requests and
//! answers, and a timeout for stalled clients. All protocols of the client port share it.
//!
//! [`AdmittedBody`](request::AdmittedBody) is the body of a request. Each message in it takes
//! its length from one memory budget that all calls share, and waits while the budget is
//! used up. That is backpressure: the client's HTTP/2 window stays closed meanwhile. The
//! permit is returned when the call's next message begins, or with its answer. Where
//! messages begin is for the protocol to say ([`Framing`](request::Framing)); one that is
//! over its limit is rejected before a byte of it is buffered.
//!
//! A call never waits for memory while it holds some of the same budget, or calls could
//! wait for each other for ever (deadlock). So the permit of the last message is returned
//! first, and answers have a budget of their own ([`response`]). The first bytes of an
//! upload stay in memory for a while: a small blob is buffered at its owners, and a gateway
//! keeps them to send them again. So an upload takes a permit for them before its first
//! byte is read, and needs no other until they are released.
//!
//! Memory for decompressing an upload belongs to that permit, which it keeps to its end. A batch
//! that grows when it is decompressed takes the difference from the budget of answers, since it
//! holds some of that of requests. Messages that gzip compresses have a budget of their own, for
//! which nobody waits: without it they are sent as they are.
//!
//! A slow client loses its memory when others have waited long for it ([`contention`]).
//!
//! Each byte of a request counts `COPIES` times: it is also sent to other nodes, and as
//! many bytes are received from them.

use std::{sync::Arc, time::Duration};

use http::Extensions;

use self::{
    calls::Calls,
    compressors::Compressors,
    contention::{Contention, ResponseWatch},
    memory_budget::{MemoryBudget, MemoryPermit, Overloaded, Share},
};
use crate::config::ApiConfig;

pub mod call_memory;
pub mod calls;
pub mod compressors;
pub mod contention;
pub mod memory_budget;
pub mod request;
pub mod response;

/// Bytes of memory that a byte of a request takes on a node, on average over a cluster:
/// received and decoded, encoded for two other owners, and received, decoded and buffered
/// as an owner for other gateways.
const COPIES: u64 = 8;

/// Weight in the budget of a request that is decoded into lists: an empty entry takes two bytes on
/// the wire and up to 48 in memory, of which the budget expects 16.
pub const LIST_WEIGHT: u64 = 4;

/// Memory budgets, limit of calls and stall timeout, shared by all services of the node.
pub struct Limits {
    requests: MemoryBudget,
    pub answers: MemoryBudget,
    encoders: MemoryBudget,
    pub compressors: Compressors,
    /// Of SpliceBlob calls, which may read for minutes and must not keep downloads waiting.
    pub splices: MemoryBudget,
    /// Of blobs on their way from an upstream or the archive, which may be slow.
    pub transfers: MemoryBudget,
    pub calls: Calls,
    pub max_result_bytes: u64,
    /// Of `answers` and `encoders`: a client that does not read holds either.
    responses: Arc<Contention>,
    stall: Duration,
}

/// Share of `api.memory_bytes` that messages compressed by gzip may have beside it: a quarter.
const ENCODERS_SHARE: u64 = 4;

/// Share of `api.memory_bytes` that splices may have beside it: a quarter.
const SPLICES_SHARE: u64 = 4;

/// Share of `api.memory_bytes` that transfers may have beside it: a quarter.
pub const TRANSFERS_SHARE: u64 = 4;

impl Limits {
    pub fn new(config: &ApiConfig) -> Arc<Self> {
        let patience = config.overload_patience();
        let responses = Contention::new(patience);
        let for_responses = |bytes| MemoryBudget::new(bytes, 1, patience).contending(&responses);
        Arc::new(Self {
            requests: MemoryBudget::new(config.memory_bytes, COPIES, patience),
            answers: for_responses(config.memory_bytes),
            encoders: for_responses(config.memory_bytes / ENCODERS_SHARE),
            splices: MemoryBudget::new(config.memory_bytes / SPLICES_SHARE, 1, patience),
            transfers: MemoryBudget::new(config.memory_bytes / TRANSFERS_SHARE, 1, patience),
            responses,
            compressors: Compressors::default(),
            calls: Calls::new(config.calls_per_caller),
            max_result_bytes: config.max_result_bytes,
            stall: config.stall(),
        })
    }

    /// `true` if a request has waited long for memory for its response.
    pub fn is_starved_of_answers(&self) -> bool {
        self.answers.for_the_node().is_wanted()
    }

    /// Watches a response that will hold memory, for the request with these extensions.
    pub fn watch_response(&self, request: &Extensions) -> ResponseWatch {
        self.responses.watch(request)
    }

    /// The memory for compressed messages that the request with these extensions may take.
    pub fn encoder_share(&self, request: &Extensions) -> Share {
        self.encoders.share(request.get())
    }

    /// Waits for memory for `bytes` that a request has more than were received, since they came
    /// compressed.
    pub async fn grow(&self, bytes: u64) -> Result<MemoryPermit, Overloaded> {
        let share = self.answers.for_the_node();
        share.acquire(bytes.saturating_mul(COPIES)).await
    }
}
