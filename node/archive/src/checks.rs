//! Records what this node's reads have shown: which pack entries are intact, and which packs are
//! damaged.
//!
//! Reads cost money, so a recently verified entry is trusted without being read again. The
//! records survive a restart in the [notes](crate::notes).

use std::{
    collections::{BTreeSet, HashMap},
    mem,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use weir_core::{Digest, clock::unix_now};
use weir_metadata::archive::PackId;

use super::{bucket::Tag, pack::Entry};

/// Time for which a verification stays valid.
const VERIFICATION_SECONDS: u64 = 30 * 86_400;

pub(super) type PackChecks = HashMap<PackId, PackCheck>;

/// This node's verification records for all packs. The blocking mutexes are never held across an
/// await.
#[derive(Default)]
pub(super) struct Checks {
    packs: Mutex<PackChecks>,
    suspected_damage: Mutex<SuspectedDamage>,
    damage_found: Notify,
}

/// Damage that this node has found and that may not have been reported to the cluster yet.
#[derive(Default)]
pub(super) struct SuspectedDamage {
    /// Packs with an entry that did not match its hash.
    pub(super) packs: BTreeSet<PackId>,
    /// A blob of an archived ref that no pack had.
    pub(super) gap: Option<Digest>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PackCheck {
    tag: Tag,
    /// Unix time of the oldest verification that is recorded for this pack.
    since: u64,
    /// Bitmap of the verified entries, indexed by entry number.
    verified: Vec<u64>,
}

impl PackCheck {
    fn is_recent(&self) -> bool {
        unix_now().abs_diff(self.since) < VERIFICATION_SECONDS
    }

    fn new(tag: Tag) -> Self {
        let since = unix_now();
        let verified = Vec::new();
        Self {
            tag,
            since,
            verified,
        }
    }
}

impl Checks {
    pub(super) fn all(&self) -> PackChecks {
        self.packs.lock().clone()
    }

    pub(super) fn restore(&self, packs: PackChecks) {
        *self.packs.lock() = packs;
    }

    /// Updates the records from a listing of the bucket. Verifications of overwritten or deleted
    /// packs are discarded.
    pub(super) fn list(&self, listed: &HashMap<PackId, Tag>) {
        let mut packs = self.packs.lock();
        packs.retain(|id, check| listed.get(id) == Some(&check.tag));
        for (id, tag) in listed {
            packs.entry(*id).or_insert_with(|| PackCheck::new(*tag));
        }
    }

    /// Adds a pack that was just written.
    pub(super) fn add(&self, pack: PackId, tag: Tag) {
        self.packs.lock().insert(pack, PackCheck::new(tag));
    }

    pub(super) fn is_verified(&self, pack: PackId, entry: &Entry) -> bool {
        let packs = self.packs.lock();
        let check = packs.get(&pack).filter(|check| check.is_recent());
        let word = check.and_then(|check| check.verified.get(entry.number as usize / 64));
        word.is_some_and(|word| word & (1 << (entry.number % 64)) != 0)
    }

    pub(super) fn note_verified<'a>(&self, pack: PackId, entries: impl Iterator<Item = &'a Entry>) {
        let mut packs = self.packs.lock();
        let Some(check) = packs.get_mut(&pack) else {
            return;
        };
        if check.verified.is_empty() || !check.is_recent() {
            *check = PackCheck::new(check.tag);
        }
        for entry in entries {
            let word = entry.number as usize / 64;
            check.verified.resize(check.verified.len().max(word + 1), 0);
            check.verified[word] |= 1 << (entry.number % 64);
        }
    }

    /// Discards the verifications of a pack.
    pub(super) fn distrust(&self, pack: PackId) {
        if let Some(check) = self.packs.lock().get_mut(&pack) {
            check.verified.clear();
        }
    }

    pub(super) fn note_damaged(&self, pack: PackId) {
        self.suspected_damage.lock().packs.insert(pack);
        self.damage_found.notify_one();
    }

    pub(super) fn note_gap(&self, blob: Digest) {
        self.suspected_damage.lock().gap = Some(blob);
        self.damage_found.notify_one();
    }

    /// Waits until damage is suspected, then returns and clears it. Supports only one waiting task.
    pub(super) async fn suspected_damage(&self) -> SuspectedDamage {
        self.damage_found.notified().await;
        mem::take(&mut self.suspected_damage.lock())
    }
}
