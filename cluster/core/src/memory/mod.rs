//! The memory limit of the process, and how a node divides it.
//!
//! Everything that grows with the load or with the store has a share of the limit. The shares add
//! up to the limit, so no mix of work exceeds it. The store's index gets the memory that the other
//! shares leave.

mod cgroup;

use std::{
    num::NonZeroUsize,
    sync::{LazyLock, OnceLock},
};

const MIB: u64 = 1 << 20;

/// Fixed overhead of the process in bytes: code, threads, Raft, and free memory that the allocator
/// retains.
const OVERHEAD_BYTES: u64 = 64 * MIB;

/// Memory in bytes, not counting the fixed overhead, at which caches and replication queues reach
/// their full size.
const FULL_SCALE_BYTES: u64 = 3 << 30;

/// Total size in bytes of all caches on a large node. The replication queues get the same amount.
const CACHES_BYTES: u64 = 192 * MIB;

/// The limit that [`install`] has set.
static INSTALLED: OnceLock<u64> = OnceLock::new();

/// Returns the memory limit of the process in bytes: the configured limit, or else that of its
/// control group, or else the memory of the machine.
#[must_use]
pub fn limit() -> u64 {
    INSTALLED.get().copied().unwrap_or_else(detected_limit)
}

/// Returns the limit in bytes that applies if none is configured: the memory of the machine, or the
/// limit of the control group if that is lower.
#[must_use]
pub fn detected_limit() -> u64 {
    static DETECTED: LazyLock<u64> = LazyLock::new(|| {
        let machine = rustix::system::sysinfo();
        let machine = u64::from(machine.mem_unit).saturating_mul(machine.totalram as _);
        cgroup::memory_limit().map_or(machine, |group| group.min(machine))
    });
    *DETECTED
}

/// Sets the memory limit of a node. Call it before creating any component. Later calls do nothing.
pub fn install(limit: u64) {
    let _ = INSTALLED.set(limit);
}

/// Scales the size of a cache or replication queue to the memory limit; `full` is its size on a
/// large node. If no limit is installed, as in a simulation, this returns `full`, so that the size
/// does not depend on the machine.
#[must_use]
pub fn scaled(full: usize) -> usize {
    let scale = |limit: &u64| scale(full as u64, *limit) as usize;
    INSTALLED.get().map_or(full, scale)
}

/// Like [`scaled`], for a number of entries. The result is at least 1.
#[must_use]
pub fn scaled_entries(full: NonZeroUsize) -> NonZeroUsize {
    NonZeroUsize::new(scaled(full.get())).unwrap_or(NonZeroUsize::MIN)
}

fn scale(full: u64, limit: u64) -> u64 {
    let part = usable(limit).min(FULL_SCALE_BYTES);
    (u128::from(full) * u128::from(part) / u128::from(FULL_SCALE_BYTES)) as u64
}

/// Returns the memory limit minus the fixed overhead of the process, but at least a quarter of the
/// limit.
fn usable(limit: u64) -> u64 {
    limit.saturating_sub(OVERHEAD_BYTES).max(limit / 4)
}

/// Returns the default of `api.memory_bytes` for a memory limit.
#[must_use]
pub fn default_request_bytes(limit: u64) -> u64 {
    (usable(limit) / 16).clamp(4 * MIB, 512 * MIB)
}

/// The shares of the memory limit, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryShares {
    pub limit: u64,
    pub program: u64,
    /// Sockets of clients, with their buffers.
    pub connections: u64,
    /// The state of the calls in progress.
    pub calls: u64,
    pub requests: u64,
    pub responses: u64,
    /// Bytes that clients have sent over HTTP/2, and that no call has read yet.
    pub unread: u64,
    /// Large flow control windows, for clients and nodes with a high latency.
    pub windows: u64,
    /// Uploads that are cut into chunks, and chunks that are read ahead.
    pub chunking: u64,
    pub splices: u64,
    /// Blobs that are being downloaded from an upstream, an origin or the archive.
    pub transfers: u64,
    /// The queues of background copies.
    pub jobs: u64,
    /// The pack that the leader writes, and the tables of packs.
    pub archive: u64,
    /// Requests and responses on the admin port.
    pub operators: u64,
    /// Replicas that are queued for a slow node.
    pub replication: u64,
    pub caches: u64,
    pub index: u64,
}

impl MemoryShares {
    /// Returns the shares of this process, given `api.memory_bytes` as `requests`.
    #[must_use]
    pub fn of_process(requests: u64) -> Self {
        Self::of(limit(), requests)
    }

    #[must_use]
    pub fn of(limit: u64, requests: u64) -> Self {
        let usable = usable(limit);
        let mut shares = Self {
            limit,
            program: limit - usable,
            connections: (usable / 16 * 3).min(4 << 30),
            calls: (usable / 8).min(2 << 30),
            requests,
            responses: requests,
            unread: requests / 2,
            windows: requests / 2,
            chunking: requests / 8 * 5,
            splices: requests / 4,
            transfers: requests / 4,
            jobs: requests / 32 * 3,
            archive: requests / 16 * 5,
            operators: requests / 2,
            replication: scale(CACHES_BYTES, limit),
            caches: scale(CACHES_BYTES, limit),
            index: 0,
        };
        // A large `api.memory_bytes` is honoured, and must not leave the store without blobs.
        shares.index = limit.saturating_sub(shares.total()).max(usable / 5);
        shares
    }

    /// Returns the sum of all shares. It exceeds the limit only if `api.memory_bytes` is too large.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.by_name().iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns each share with its label in the metrics.
    #[must_use]
    pub fn by_name(&self) -> [(&'static str, u64); 16] {
        [
            ("program", self.program),
            ("connections", self.connections),
            ("calls", self.calls),
            ("requests", self.requests),
            ("responses", self.responses),
            ("unread", self.unread),
            ("windows", self.windows),
            ("chunking", self.chunking),
            ("splices", self.splices),
            ("transfers", self.transfers),
            ("jobs", self.jobs),
            ("archive", self.archive),
            ("operators", self.operators),
            ("replication", self.replication),
            ("caches", self.caches),
            ("index", self.index),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_shares_add_up_to_the_limit_and_large_nodes_give_most_to_the_index() {
        for (limit_mib, requests_mib, min_index_percent) in [
            (128, 4, 12),
            (256, 12, 18),
            (1_024, 60, 22),
            (65_536, 512, 85),
        ] {
            let limit = limit_mib * MIB;
            let shares = MemoryShares::of(limit, default_request_bytes(limit));
            assert_eq!(shares.total(), limit);
            assert_eq!(shares.requests, requests_mib * MIB);
            assert!(
                shares.index >= limit / 100 * min_index_percent,
                "{shares:?}"
            );
        }
    }

    #[test]
    fn a_request_budget_beyond_the_limit_is_kept_and_shows_in_the_total() {
        let shares = MemoryShares::of(512 * MIB, 512 * MIB);
        assert_eq!(shares.requests, 512 * MIB);
        assert!(shares.total() > shares.limit && shares.index > 64 * MIB);
    }
}
