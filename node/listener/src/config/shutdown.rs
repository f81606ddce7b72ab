//! The `[shutdown]` section of `weir.toml`.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use weir_core::types::units::deserialize::seconds;

/// The upper bound of `delay_seconds` and `grace_seconds`.
const MAX_SECONDS: u64 = 3_600;

/// `[shutdown]`: how long a stopping node keeps serving. The rest of a shutdown takes up to three
/// seconds, so with the defaults a node exits within the ten that Docker allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ShutdownConfig {
    /// How long after SIGTERM the node fails its readiness checks but still accepts requests, so
    /// that load balancers can stop routing to it.
    #[serde(deserialize_with = "seconds")]
    pub delay_seconds: u64,
    /// How long the requests in progress may take to finish after that delay.
    #[serde(deserialize_with = "seconds")]
    pub grace_seconds: u64,
}

impl Default for ShutdownConfig {
    fn default() -> Self {
        Self {
            delay_seconds: 3,
            grace_seconds: 4,
        }
    }
}

impl ShutdownConfig {
    pub fn delay(self) -> Duration {
        Duration::from_secs(self.delay_seconds)
    }

    pub fn grace(self) -> Duration {
        Duration::from_secs(self.grace_seconds)
    }

    pub fn faults(self) -> Vec<(&'static str, String)> {
        let times = [
            ("shutdown.delay_seconds", self.delay_seconds),
            ("shutdown.grace_seconds", self.grace_seconds),
        ];
        let too_long = times.into_iter().filter(|(_, time)| *time > MAX_SECONDS);
        too_long
            .map(|(key, time)| (key, format!("{time}: expected 0 to {MAX_SECONDS}")))
            .collect()
    }
}
