//! Agreed part of retention: rules, and the passes that keep blobs.
//!
//! The loop around it is in `weir_replication::retention`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use super::pins::Pin;
use weir_core::NodeId;

use super::{ClusterState, ClusterVersion, Command, Document, RefKey, damage::DamagedRefs};

/// Most rows of one kind in [`Usage`].
pub const MAX_USAGE_ROWS: usize = 64;

/// Agreed state of retention, beside the pins of refs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Retention {
    pub rules: Document,
    /// Number of the last retention pass that has ended; 0 before the first.
    pub pass: u32,
    /// Last pass that has reached each node whole. What only earlier ones have marked there
    /// is not kept any more.
    pub reached: BTreeMap<NodeId, u32>,
    /// Revision of the last change after which a pass is due at once.
    pub changed: u64,
    /// The one that the last pass has taken into account.
    pub covered: u64,
    /// Figures of the last pass.
    pub usage: Usage,
    /// Revision of the last command that added a pin; 0 if there is none, or the cluster version
    /// does not record it.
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
    /// Unix second of the end of the pass.
    pub at: u64,
    /// By retention rule, those of pins and of no rule included.
    pub rules: Vec<UsageRow>,
    pub instances: Vec<UsageRow>,
    /// By part of an artifact.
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
    /// The pass whose marks blobs get now. They count until a later one has ended.
    #[must_use]
    pub fn next_pass(&self) -> u32 {
        self.pass.saturating_add(1)
    }

    /// `true` if a pass was requested and has not ended.
    #[must_use]
    pub fn is_pass_pending(&self) -> bool {
        self.changed != self.covered
    }

    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

impl ClusterState {
    /// `true` if the cluster version has retention, and shares of instances.
    #[must_use]
    pub fn has_retention(&self) -> bool {
        self.version >= ClusterVersion::RETENTION
    }

    /// The command that removes refs, apart from those that are pinned at a Unix second. It has
    /// that and the reason where this version has a place for them.
    #[must_use]
    pub fn removal(
        &self,
        refs: Vec<(RefKey, u64)>,
        why: &str,
        unless_pinned_at: Option<u64>,
    ) -> Command {
        let why = if self.has_retention() { why } else { "" };
        Command::RemoveRefs {
            refs,
            why: why.into(),
            unless_pinned_at: unless_pinned_at.and_then(|now| self.precondition(now)),
        }
    }

    /// `true` if a retention pass is due at a Unix second: after a change of the rules, and so
    /// many seconds after the last one. Or before it: the clock that ended it may have been ahead.
    #[must_use]
    pub fn is_pass_due(&self, now: u64, seconds: u64) -> bool {
        let Retention {
            changed,
            covered,
            usage,
            ..
        } = &self.retention;
        let is_due = changed != covered || now.abs_diff(usage.at) >= seconds;
        is_due && self.has_retention()
    }

    /// `true` if a full node may request a retention pass at a Unix second: there are rules or
    /// an archive, and [`Self::allows_pass_request`].
    #[must_use]
    pub fn allows_early_pass(&self, now: u64) -> bool {
        let may_free_space = !self.retention.rules.text.is_empty() || self.archive.is_some();
        may_free_space && self.allows_pass_request(now)
    }

    /// `true` if no pass is requested yet at a Unix second, and the last one is ten minutes old, or
    /// a lease if that is shorter. A request restarts a running pass, so frequent ones would keep
    /// it from ever ending.
    #[must_use]
    pub fn allows_pass_request(&self, now: u64) -> bool {
        let pause = u64::from(self.settings.lease_seconds).min(600);
        !self.retention.is_pass_pending() && self.is_pass_due(now, pause)
    }
}
