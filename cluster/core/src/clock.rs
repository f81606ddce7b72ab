//! This node's wall clock, for logs, certificates and other events of its own.
//!
//! The clock may be wrong by years. Anything with a cluster-wide expiry uses
//! `consensus::cluster_now` instead.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

/// Source of this node's wall clock, in Unix seconds.
pub type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

#[expect(clippy::disallowed_methods, reason = "the one place that reads it")]
pub fn system_now() -> SystemTime {
    SystemTime::now()
}

/// Returns the current Unix time in seconds.
pub fn unix_now() -> u64 {
    unix_seconds(system_now())
}

/// Converts `time` to Unix seconds. Times before 1970 become 0.
pub fn unix_seconds(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

/// Returns the seconds from now until the given Unix time, or 0 if it has passed.
pub fn seconds_until(unix_second: u64) -> u64 {
    unix_second.saturating_sub(unix_now())
}
