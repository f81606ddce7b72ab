//! This node's wall clock, for logs, certificates and other events of its own.
//!
//! It may be wrong by years. Whatever expires for the whole cluster uses `consensus::cluster_now`.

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

/// Unix time in seconds.
pub fn unix_now() -> u64 {
    unix_seconds(system_now())
}

/// Seconds since 1970; 0 for earlier times.
pub fn unix_seconds(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

/// Seconds from now until a Unix second; 0 if it has passed.
pub fn seconds_until(unix_second: u64) -> u64 {
    unix_second.saturating_sub(unix_now())
}
