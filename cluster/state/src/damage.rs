//! Damaged refs: pinned or archived ones with a blob that is lost.
//!
//! Any other ref is removed for that. These stay, since the blob may return, so the cluster records
//! them for its operators. Whoever finds damage reports it, and the leader reports its end.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weir_core::Digest;

use super::{ClusterState, Ref, RefKey};

/// Most refs that are recorded, and most bytes of their keys: the cluster state travels whole.
pub const MAX_DAMAGED_REFS: usize = 1_000;
const MAX_KEY_BYTES: usize = 256 << 10;

/// The evidence that one ref is damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Damage {
    /// The revision of the ref.
    pub revision: u64,
    /// One of its lost blobs.
    pub blob: Digest,
}

/// What the cluster knows of damage.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DamagedRefs {
    pub refs: BTreeMap<RefKey, Damage>,
    /// `true` if more were reported than `refs` has space for.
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
    /// The recorded damage of a ref.
    #[must_use]
    pub fn damage_of(&self, key: &RefKey, found: &Ref) -> Option<Damage> {
        let damage = self.retention.damaged.refs.get(key).copied();
        damage.filter(|damage| damage.revision == found.revision)
    }

    /// `true` if the nodes may evict the blobs of a ref, because the archive has all of them.
    #[must_use]
    pub fn relies_on_archive(&self, key: &RefKey, found: &Ref) -> bool {
        self.is_archived(found) && self.damage_of(key, found).is_none()
    }

    /// `false` if it is certain that no ref has ever been pinned.
    #[doc(hidden)]
    #[must_use]
    pub fn may_have_pins(&self) -> bool {
        self.retention.pinned > 0 || !self.has_deletion_proofs()
    }

    /// `true` while a placement names a node that is no longer a member, or there is no placement
    /// yet, as after a restore.
    pub(super) fn has_lost_owner(&self) -> bool {
        let mut owners = self.epochs.iter().flat_map(|plan| plan.nodes.keys());
        self.epochs.is_empty() || owners.any(|id| !self.members.contains_key(id))
    }
}

/// Applies a report whose log index is `revision`.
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
        // The others have to be found again.
        known.is_unchecked = true;
        state.retention.changed = revision;
        if let Some(archive) = &mut state.archive {
            archive.requested += 1;
        }
    }
}

/// Notes the loss of a volume, and makes a retention pass due once the handoff has ended: only then
/// can the absence of a blob be confirmed.
pub(super) fn follow_owners(state: &mut ClusterState, had_lost_owner: bool, revision: u64) {
    if state.has_lost_owner() {
        state.retention.damaged.is_unchecked |= state.retention.pinned > 0;
    } else if had_lost_owner && state.retention.damaged.is_unchecked {
        state.retention.changed = revision;
    }
}
