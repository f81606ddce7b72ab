//! The wall clock, in Unix seconds.

use std::time::{SystemTime, UNIX_EPOCH};

use weir_cluster::raft::Consensus;

/// Unix time in seconds.
pub(crate) fn unix_now() -> u64 {
    unix_seconds(SystemTime::now())
}

/// Seconds since 1970; 0 for earlier times.
pub(crate) fn unix_seconds(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

/// Seconds from now until a Unix second; 0 if it has passed.
pub(crate) fn seconds_until(unix_second: u64) -> u64 {
    unix_second.saturating_sub(unix_now())
}

/// Cluster time, by which refs expire and pins end; this node's own until it has heard a leader.
pub(crate) fn cluster_now(consensus: &dyn Consensus) -> u64 {
    consensus.now().unwrap_or_else(unix_now)
}
