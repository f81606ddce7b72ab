//! Cluster settings, which are the same on all nodes and are stored in Raft rather than in
//! `weir.toml`.

pub mod allow_list;
pub mod downloads;
mod text;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use text::SettingError;

use self::downloads::Downloads;
use super::refs::is_within;

/// Maximum stored value of the `replicas` setting. Placement treats more than
/// [`REPLICA_LIMIT`](crate::placement::REPLICA_LIMIT) as that number, which is all that can be set.
pub const MAX_REPLICAS: u32 = 9;

/// Maximum number of nodes that the first placement may wait for. A number that is never reached
/// would leave the cluster without owners forever.
pub const MAX_INITIAL_NODES: u32 = 50;

/// Maximum configurable time that a ref call waits for a leader, in milliseconds. Clients give up
/// before then.
pub(crate) const MAX_REF_PATIENCE_MS: u32 = 60_000;

/// Minimum configurable time before a member that is down is removed. A removal moves all of its
/// blobs, which a reboot must not trigger.
pub(crate) const MIN_AUTO_REMOVE_SECONDS: u32 = 600;
/// Minimum configurable repair rate limit, in bytes per second. At a lower rate, repair would never
/// finish.
pub(crate) const MIN_REPAIR_RATE: u64 = 1 << 20;
/// Minimum configurable scrub interval. With a shorter one, the disk would do little else.
pub(crate) const MIN_SCRUB_SECONDS: u32 = 3_600;
/// Maximum number of prefixes in [`Settings::index_only`]. Every push and fetch checks all of them.
pub(crate) const MAX_INDEX_PREFIXES: usize = 32;
/// Maximum value of [`Settings::build_reserve_percent`].
const MAX_BUILD_RESERVE: u64 = 90;

/// Wildcard for every instance in [`Settings::index_only`].
pub(super) const ALL_INSTANCES: &str = "*";

/// The settings that apply to all nodes of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Desired number of copies of each blob (R).
    pub replicas: u32,
    /// Number of copies that must be durable before an upload is acknowledged (W).
    pub write_quorum: u32,
    /// Seconds for which FindMissing, uploads and reads protect a blob from eviction.
    pub lease_seconds: u32,
    pub ref_reads: ReadMode,
    /// Milliseconds that a ref call waits for a leader before it fails with UNAVAILABLE.
    pub ref_patience_ms: u32,
    /// Number of nodes that the first placement waits for, so that a new multi-node cluster does
    /// not start by moving blobs between its nodes.
    pub initial_nodes: u32,
    /// Seconds after which a member that is down is removed; 0 for never.
    pub auto_remove_seconds: u32,
    /// Maximum rate at which repair copies data to each node, in bytes per second, or 0 for no
    /// limit.
    pub repair_bytes_per_second: u64,
    /// Interval in seconds within which every stored copy is verified once.
    pub scrub_seconds: u32,
    /// `true` if a gateway compresses the copies that it writes to other zones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub compress_between_zones: bool,
    /// Prefixes of the names of index-only instances, whose refs point to blobs on other servers.
    pub index_only: Vec<String>,
    #[serde(default, skip_serializing_if = "Downloads::is_default")]
    pub downloads: Downloads,
    /// The percentage of each store that new pins and retained pushes leave to running builds, or
    /// 0.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub build_reserve_percent: u64,
}

/// What a node confirms with a quorum before it serves it (guarantees P4 and P8).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadMode {
    /// Every lookup of a ref waits for a read barrier, and is a miss if that fails. It is stored
    /// under the name of the default of release 1.4, so that an upgraded cluster has it.
    #[default]
    #[serde(rename = "available")]
    Confirmed,
    /// Like `Confirmed`, but a lookup that cannot be confirmed is an error.
    Linearizable,
    /// A node serves what it has, however long it has had no quorum. Only misses are confirmed.
    #[serde(rename = "minority")]
    Available,
}

impl ReadMode {
    /// Returns the mode's name in the cluster settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Confirmed => "confirmed",
            Self::Available => "available",
            Self::Linearizable => "linearizable",
        }
    }
}

impl Settings {
    /// Returns `true` if `instance` is index-only, meaning that the blobs of its refs are stored on
    /// other servers. Blobs are then not checked when a ref is pushed or fetched, and no ref is
    /// withdrawn because of missing blobs.
    ///
    /// A prefix matches whole segments ([`is_within`]).
    #[must_use]
    pub fn is_index_only(&self, instance: &str) -> bool {
        let mut prefixes = self.index_only.iter();
        prefixes.any(|prefix| prefix == ALL_INSTANCES || is_within(instance, prefix))
    }

    /// Returns the time after which an unresponsive member is removed, or `None` if automatic
    /// removal is disabled.
    #[must_use]
    pub fn auto_remove_after(&self) -> Option<Duration> {
        let seconds = self.auto_remove_seconds;
        (seconds > 0).then(|| Duration::from_secs(seconds.into()))
    }

    /// Validates the settings and their combination. The error states what was expected.
    pub fn check(&self) -> Result<(), String> {
        let r = self.replicas;
        let w = self.write_quorum;
        if !(1..=MAX_REPLICAS).contains(&r) {
            return Err(format!("replicas is {r}, expected 1 to {MAX_REPLICAS}"));
        }
        if !(1..=r).contains(&w) {
            return Err(format!("write_quorum is {w}, expected 1 to replicas ({r})"));
        }
        if self.lease_seconds == 0 {
            return Err(
                "lease_seconds is 0; a blob that is reported present could be evicted immediately"
                    .into(),
            );
        }
        let initial = self.initial_nodes;
        if !(1..=MAX_INITIAL_NODES).contains(&initial) {
            return Err(format!(
                "initial_nodes is {initial}, expected 1 to {MAX_INITIAL_NODES}"
            ));
        }
        let remove = self.auto_remove_seconds;
        if remove != 0 && remove < MIN_AUTO_REMOVE_SECONDS {
            return Err(format!(
                "auto_remove_seconds is {remove}, expected 0 or at least {MIN_AUTO_REMOVE_SECONDS}"
            ));
        }
        let rate = self.repair_bytes_per_second;
        if rate != 0 && rate < MIN_REPAIR_RATE {
            return Err(format!(
                "repair_bytes_per_second is {rate}, expected 0 or at least {MIN_REPAIR_RATE}"
            ));
        }
        if self.scrub_seconds < MIN_SCRUB_SECONDS {
            return Err(format!(
                "scrub_seconds is {}, expected at least {MIN_SCRUB_SECONDS}",
                self.scrub_seconds
            ));
        }
        let prefixes = self.index_only.len();
        if prefixes > MAX_INDEX_PREFIXES {
            return Err(format!(
                "index_only has {prefixes} prefixes, expected at most {MAX_INDEX_PREFIXES}"
            ));
        }
        let timeout_ms = self.ref_patience_ms;
        if timeout_ms > MAX_REF_PATIENCE_MS {
            return Err(format!(
                "ref_patience_ms is {timeout_ms}, expected at most {MAX_REF_PATIENCE_MS}"
            ));
        }
        let reserve = self.build_reserve_percent;
        if reserve > MAX_BUILD_RESERVE {
            return Err(format!(
                "build_reserve_percent is {reserve}, expected at most {MAX_BUILD_RESERVE}"
            ));
        }
        self.downloads.check()
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            replicas: 3,
            write_quorum: 2,
            lease_seconds: 3 * 60 * 60,
            ref_reads: ReadMode::Confirmed,
            ref_patience_ms: 5_000,
            initial_nodes: 1,
            auto_remove_seconds: 0,
            repair_bytes_per_second: 0,
            scrub_seconds: 14 * 86_400,
            compress_between_zones: false,
            index_only: Vec::new(),
            downloads: Downloads::default(),
            build_reserve_percent: 0,
        }
    }
}
