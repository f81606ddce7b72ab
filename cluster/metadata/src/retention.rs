//! The agreed state of retention: the rules, and the passes that mark blobs to retain.
//!
//! The task that runs the passes is in `weir_replication::retention`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use super::pins::Pin;
use weir_core::NodeId;

use super::{ClusterState, Document, damage::DamagedRefs};

/// Maximum number of rows in each list of a [`Usage`].
pub const MAX_USAGE_ROWS: usize = 64;

/// The agreed state of retention, apart from the pins, which are stored with the refs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Retention {
    pub rules: Document,
    /// Number of the last retention pass that has ended; 0 before the first.
    pub pass: u32,
    /// For each node, the last pass whose marks fully reached it. Copies on that node with only
    /// older marks are no longer retained.
    pub reached: BTreeMap<NodeId, u32>,
    /// Revision of the last change that makes a pass due immediately.
    pub changed: u64,
    /// The value of `changed` that the last completed pass took into account.
    pub covered: u64,
    /// Usage statistics from the last pass.
    pub usage: Usage,
    /// Revision of the last command that added a pin; 0 if there is none.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub pinned: u64,
    #[serde(default, skip_serializing_if = "DamagedRefs::is_unused")]
    pub damaged: DamagedRefs,
}

/// Refs and bytes that a retention pass has counted. A blob that several refs need counts
/// once in each row.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Usage {
    /// Unix time at which the pass ended.
    pub at: u64,
    /// Usage by retention rule, including rows for pinned refs and for refs that match no rule.
    pub rules: Vec<UsageRow>,
    pub instances: Vec<UsageRow>,
    /// Usage by artifact part.
    pub parts: Vec<UsageRow>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UsageRow {
    pub name: String,
    pub refs: u64,
    pub bytes: u64,
}

impl Retention {
    /// Returns the pass number with which blobs are currently marked. These marks remain valid
    /// until a later pass has ended.
    #[must_use]
    pub fn next_pass(&self) -> u32 {
        self.pass.saturating_add(1)
    }

    /// Returns `true` if a pass has been requested and has not ended yet.
    #[must_use]
    pub fn is_pass_pending(&self) -> bool {
        self.changed != self.covered
    }

    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

impl ClusterState {
    /// Returns `true` if a retention pass is due at the Unix time `now`: either one was requested,
    /// or `now` differs from the end of the last pass by at least `seconds`. A difference in either
    /// direction counts, because the clock that ended that pass may have been ahead.
    #[must_use]
    pub fn is_pass_due(&self, now: u64, seconds: u64) -> bool {
        let Retention {
            changed,
            covered,
            usage,
            ..
        } = &self.retention;
        changed != covered || now.abs_diff(usage.at) >= seconds
    }

    /// Returns `true` if a full node may request a retention pass at the Unix time `now`. This
    /// requires retention rules or an archive, and [`Self::allows_pass_request`].
    #[must_use]
    pub fn allows_early_pass(&self, now: u64) -> bool {
        let may_free_space = !self.retention.rules.text.is_empty() || self.archive.is_some();
        may_free_space && self.allows_pass_request(now)
    }

    /// Returns `true` if no pass is pending and, at the Unix time `now`, the last pass is at least
    /// ten minutes old (or one lease, if that is shorter). A request restarts a running pass, so
    /// frequent requests would keep it from ever ending.
    #[must_use]
    pub fn allows_pass_request(&self, now: u64) -> bool {
        let pause = u64::from(self.settings.lease_seconds).min(600);
        !self.retention.is_pass_pending() && self.is_pass_due(now, pause)
    }
}
