//! Decides whether a push replaces the refs that it names
//! (docs/design/retention.md#deciding-a-push).
//!
//! The gateway determines everything that depends on blobs or retention rules, and puts it into the
//! [`Push`]. The decision itself is made when the command is applied, because two runners can push
//! the same key through different nodes concurrently.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{ClusterState, Ref, RefKey, RefValue, refs::RefFlags};

/// Maximum number of [blocks](crate::blocks) in a cluster. A revert adds about four for each bad
/// artifact.
pub const MAX_BLOCKS: u64 = 200_000;

/// A push of one value to one or more keys. The serialized field names are short because most log
/// entries are pushes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Push {
    #[serde(rename = "k")]
    pub names: Vec<PushedName>,
    #[serde(rename = "v")]
    pub value: RefValue,
    /// The Unix time against which the expiry of pins and refs is checked. The leader sets it.
    #[serde(rename = "t")]
    pub now: u64,
    /// The client's address, for the history.
    #[serde(rename = "a")]
    pub address: String,
}

/// One key of a push, with what the gateway has determined about it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PushedName {
    #[serde(rename = "k")]
    pub key: RefKey,
    /// The flags of the new value under this key.
    #[serde(rename = "f", default, skip_serializing_if = "RefFlags::is_empty")]
    pub flags: RefFlags,
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub protection: Option<Protection>,
    /// The revision of the current ref, if the gateway has confirmed that one of its blobs is lost.
    #[serde(rename = "l", default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<u64>,
}

/// The protection that the retention rules give to a successful artifact under a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Protection {
    Retained,
    Immutable,
}

/// The effect of a push on one of its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision {
    Set,
    /// This key stays as it is, and the other keys are not affected.
    Skip,
    /// The whole push is dropped. If only this key were skipped, its weak key would still serve the
    /// rejected artifact.
    Drop(DropReason),
}

/// The reason why a push was acknowledged but not applied.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DropReason {
    Failed,
    Immutable,
    Blocked,
}

/// A block that prevents one target from being pushed under one key, with the revert that caused
/// it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Block {
    /// The identity whose push was reverted.
    pub writer: String,
    /// Time of the revert, in Unix seconds.
    pub at: u64,
}

/// A change of one ref by an operator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replacement {
    pub key: RefKey,
    /// The revision that the ref has to have, or `None` if it has to be absent.
    pub expected: Option<u64>,
    /// The new ref with its pins inline, or `None` to remove it. It gets the revision of the
    /// command, and is not archived until [`Command::ArchiveRefs`](crate::Command::ArchiveRefs).
    pub with: Option<Ref>,
}

impl Push {
    /// Decides the effect of this push on the key `name`, whose current ref is `held`.
    #[must_use]
    pub fn decide(
        &self,
        state: &ClusterState,
        name: &PushedName,
        held: Option<&Ref>,
        is_blocked: bool,
    ) -> Decision {
        if is_blocked {
            // A bad writer may have pointed a weak key at a good artifact.
            return if name.flags.contains(RefFlags::WEAK) {
                Decision::Skip
            } else {
                Decision::Drop(DropReason::Blocked)
            };
        }
        let is_pinned = held.is_some_and(|held| held.is_pinned_at(self.now));
        let is_live =
            |held: &&Ref| is_pinned || held.value.expire_at.is_none_or(|at| self.now < at);
        let Some(held) = held.filter(is_live) else {
            return Decision::Set;
        };
        let is_failure = name.flags.contains(RefFlags::FAILED);
        let is_copy_over_push = self.value.upstream().is_some() && held.value.upstream().is_none();
        if is_copy_over_push && (is_failure || !held.is_failure()) {
            return Decision::Skip;
        }
        let differs = held.value.digest != self.value.digest;
        let is_strong = name.holds_strong_success(held);
        let is_needed = is_pinned || name.retains(state, held) || name.lost != Some(held.revision);
        if differs && is_failure && !held.is_failure() && is_needed {
            if is_strong {
                return Decision::Drop(DropReason::Failed);
            }
            // Non-strict builds can use the success, whereas they would discard the failure.
            return Decision::Skip;
        }
        if is_strong && name.protection == Some(Protection::Immutable) && name.retains(state, held)
        {
            if differs {
                return Decision::Drop(DropReason::Immutable);
            }
            // The same target with fewer references would release some of its blobs.
            if held.value.manifest != self.value.manifest {
                return Decision::Skip;
            }
        }
        if is_pinned {
            Decision::Skip
        } else {
            Decision::Set
        }
    }
}

impl PushedName {
    /// Returns `true` if the current ref `held` is neither a failed build nor a weak key. The
    /// pushed flags decide whether the key is weak only if the current ref has not been inspected,
    /// since a pusher could lie about it.
    #[must_use]
    pub(crate) fn holds_strong_success(&self, held: &Ref) -> bool {
        let is_inspected = held.flags.contains(RefFlags::INSPECTED);
        let flags = if is_inspected { held.flags } else { self.flags };
        !flags.contains(RefFlags::WEAK) && !held.is_failure()
    }

    /// Returns `true` if the current ref `held` is retained by a rule or archived.
    #[must_use]
    pub fn retains(&self, state: &ClusterState, held: &Ref) -> bool {
        let has_rule = self.protection.is_some() && !held.flags.contains(RefFlags::UNRETAINED);
        has_rule || state.is_archived(held)
    }
}

impl DropReason {
    /// Returns the reason's name in metrics and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Immutable => "immutable",
            Self::Blocked => "blocked",
        }
    }

    /// Returns a human-readable explanation of the reason.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Failed => "a failed build does not replace a successful one",
            Self::Immutable => "it differs from an immutable ref",
            Self::Blocked => "this value was reverted, and is blocked",
        }
    }
}

impl fmt::Display for DropReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}
