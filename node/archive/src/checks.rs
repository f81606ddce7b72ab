//! Records what this node's reads have shown: which pack entries are intact, and which packs are
//! damaged.
//!
//! Reads cost money, so a recently verified entry is trusted without being read again. The records
//! are lost on a restart, which only causes additional reads.

use std::{
    collections::{BTreeSet, HashMap},
    mem,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use weir_core::Digest;
use weir_state::archive::PackId;

use super::{bucket::Tag, pack::Entry};

/// Time for which a verification stays valid.
const VERIFICATION_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

/// This node's verification records for all packs. The blocking mutexes are never held across an
/// await.
#[derive(Default)]
pub(super) struct Checks {
    packs: Mutex<HashMap<PackId, PackCheck>>,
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

struct PackCheck {
    tag: Tag,
    /// Time of the oldest verification that is recorded for this pack.
    since: Instant,
    /// Bitmap of the verified entries, indexed by entry number.
    verified: Vec<u64>,
}

impl PackCheck {
    fn new(tag: Tag) -> Self {
        let (since, verified) = (Instant::now(), Vec::new());
        Self {
            tag,
            since,
            verified,
        }
    }
}

impl Checks {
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
        let check = packs
            .get(&pack)
            .filter(|it| it.since.elapsed() < VERIFICATION_LIFETIME);
        let word = check.and_then(|it| it.verified.get(entry.number as usize / 64));
        word.is_some_and(|word| word & (1 << (entry.number % 64)) != 0)
    }

    pub(super) fn note_verified<'a>(&self, pack: PackId, entries: impl Iterator<Item = &'a Entry>) {
        let mut packs = self.packs.lock();
        let Some(check) = packs.get_mut(&pack) else {
            return;
        };
        if check.verified.is_empty() || check.since.elapsed() >= VERIFICATION_LIFETIME {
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
