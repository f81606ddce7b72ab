//! The wall clock, in Unix seconds.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

/// Source of this node's wall clock, in Unix seconds.
pub type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// Unix time in seconds.
pub fn unix_now() -> u64 {
    unix_seconds(SystemTime::now())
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
