//! Damaged refs: pinned or archived refs that have lost a blob.
//!
//! Other refs are removed when they lose a blob. Pinned and archived refs stay, since the blob may
//! reappear, and the cluster records the damage for operators. The node that finds damage reports
//! it, and the leader reports when it has healed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weir_core::{Digest, NodeId};

use super::{ClusterState, Ref, RefKey};

/// Limits on the number of damaged refs that are recorded and on the total size of their keys. They
/// are needed because the cluster state is always transferred whole.
pub const MAX_DAMAGED_REFS: usize = 1_000;
const MAX_KEY_BYTES: usize = 256 << 10;

/// The evidence that one ref is damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Damage {
    /// The revision of the ref that was found damaged.
    pub revision: u64,
    /// One of the ref's lost blobs.
    pub blob: Digest,
}

/// The cluster's record of damaged refs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DamagedRefs {
    pub refs: BTreeMap<RefKey, Damage>,
    /// `true` if more damaged refs were reported than fit into `refs`.
    pub has_more: bool,
    /// `true` from the loss of a volume until a retention pass has checked all pinned refs.
    pub is_unchecked: bool,
}

impl DamagedRefs {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

impl ClusterState {
    /// Returns the damage recorded for the current revision of a ref, if any.
    #[must_use]
    pub fn damage_of(&self, key: &RefKey, found: &Ref) -> Option<Damage> {
        let damage = self.retention.damaged.refs.get(key).copied();
        damage.filter(|damage| damage.revision == found.revision)
    }

    /// Returns `true` if a ref is archived, and not recorded as damaged.
    #[must_use]
    pub fn relies_on_archive(&self, key: &RefKey, found: &Ref) -> bool {
        self.is_archived(found) && self.damage_of(key, found).is_none()
    }

    /// Returns `true` if the nodes may evict a ref's blobs because the archive has all of them.
    /// That is not known of any ref while more are damaged than the list holds.
    #[must_use]
    pub fn leaves_to_archive(&self, key: &RefKey, found: &Ref) -> bool {
        let damaged = &self.retention.damaged;
        let is_archive_damaged = self
            .archive
            .as_ref()
            .is_some_and(|archive| archive.progress.damaged_refs > 0);
        let may_be_unlisted = is_archive_damaged && (damaged.has_more || damaged.is_unchecked);
        self.relies_on_archive(key, found) && !may_be_unlisted
    }

    /// Returns `false` if no ref has ever been pinned.
    #[must_use]
    pub fn may_have_pins(&self) -> bool {
        self.retention.pinned > 0
    }

    /// Returns `true` if `node` should request a retention pass, because the pinned refs are
    /// unchecked and no pass is scheduled that would check them.
    ///
    /// Only a pass that reaches every member checks them, so the request is left to the members
    /// that the last pass has missed. If those have been removed since, any node may request it.
    #[must_use]
    pub fn needs_pin_check_from(&self, node: NodeId) -> bool {
        let retention = &self.retention;
        let was_missed = |id| retention.reached.get(id).copied().unwrap_or(0) < retention.pass;
        retention.damaged.is_unchecked
            && !retention.is_pass_pending()
            && !self.has_lost_owner()
            && (was_missed(&node) || !self.members.keys().any(was_missed))
    }

    /// Returns `true` if a live placement includes a node that is no longer a member, or if there
    /// is no placement yet, as after a restore.
    pub(super) fn has_lost_owner(&self) -> bool {
        let mut owners = self.epochs.iter().flat_map(|plan| plan.nodes.keys());
        self.epochs.is_empty() || owners.any(|id| !self.members.contains_key(id))
    }
}

/// Applies a damage report whose log index is `revision`.
pub(super) fn report(
    state: &mut ClusterState,
    damaged: Vec<(RefKey, Damage)>,
    healed: &[RefKey],
    revision: u64,
) {
    let known = &mut state.retention.damaged;
    for key in healed {
        known.refs.remove(key);
    }
    let mut bytes: usize = known.refs.keys().map(RefKey::text_bytes).sum();
    for (key, damage) in damaged {
        if !known.refs.contains_key(&key) {
            if known.refs.len() == MAX_DAMAGED_REFS || bytes + key.text_bytes() > MAX_KEY_BYTES {
                known.has_more = true;
                continue;
            }
            bytes += key.text_bytes();
        }
        known.refs.insert(key, damage);
    }
    if known.refs.is_empty() && std::mem::take(&mut known.has_more) {
        // The damaged refs that did not fit into the list have to be found again.
        known.is_unchecked = true;
        state.retention.changed = revision;
        if let Some(archive) = &mut state.archive {
            archive.requested += 1;
        }
    }
}

/// Records the loss of a volume, and schedules a retention pass once the handoff has ended. Only
/// then can the absence of a blob be confirmed.
pub(super) fn follow_owners(state: &mut ClusterState, had_lost_owner: bool, revision: u64) {
    if state.has_lost_owner() {
        state.retention.damaged.is_unchecked |= state.retention.pinned > 0;
    } else if had_lost_owner && state.retention.damaged.is_unchecked {
        state.retention.changed = revision;
    }
}
