//! A compact summary of a backup's contents, used to compare it with the next backup.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
};

use serde::{Deserialize, Serialize};
use weir_metadata::{
    Ref, RefFlags, RefKey,
    consensus::Consensus,
    history::Lane,
    records::{Record, RecordKey},
    releases::ReleaseSet,
};

use crate::backup_format::Head;

/// Hashes of the parts of a backup whose change requires a new backup.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contents {
    /// One hash for each archived ref and for each of its inline pins. Sorted by `finish`.
    hashes: Vec<u64>,
    /// The releases of archived refs, by the hash of the ref.
    releases: BTreeMap<u64, ReleaseSet>,
    pins: PinsHash,
    /// The [`decisions_hash`] from before the backup was composed.
    pub(crate) decisions: u64,
}

/// A hash of the pins of all refs, whether or not those are archived.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PinsHash(u64);

impl Contents {
    pub(super) fn add(&mut self, key: &RefKey, found: &Ref, is_archived: bool) {
        self.pins.add(key, found);
        if !is_archived {
            return;
        }
        // A weak key moves with every build, and its old value remains under its strong key.
        let is_moving = found.flags.contains(RefFlags::WEAK) && !found.has_pins();
        let of_ref = if is_moving {
            hash(key)
        } else {
            hash((key, found.value.digest, found.value.manifest))
        };
        let pins = found.pins();
        let pins = pins.map(|(id, pin)| hash((of_ref, &id.name, &id.owner, pin.until)));
        self.hashes.extend(pins.chain([of_ref]));
        if !found.releases.is_empty() {
            self.releases
                .insert(of_ref, found.releases.numbers().clone());
        }
    }

    pub(super) fn finish(&mut self) {
        self.hashes.sort_unstable();
    }

    /// Returns `true` if the earlier backup has an archived ref, or a pin of such a ref, that this
    /// backup does not.
    pub(crate) fn drops(&self, earlier: &Self) -> bool {
        let is_gone = |hash| self.hashes.binary_search(hash).is_err();
        let has_left = |(of_ref, before): (_, &ReleaseSet)| {
            let now = self.releases.get(of_ref);
            now.is_none_or(|now| !before.difference(now).is_empty())
        };
        earlier.hashes.iter().any(is_gone) || earlier.releases.iter().any(has_left)
    }
}

impl PinsHash {
    /// Adds the pins of a ref to the hash. Refs must be added in the order of their keys.
    fn add(&mut self, key: &RefKey, found: &Ref) {
        if found.has_pins() {
            self.0 = hash((self.0, key, found.value.digest, found.releases.numbers()));
        }
        for (id, pin) in found.pins() {
            self.0 = hash((self.0, &id.name, &id.owner, pin.until, &pin.note));
        }
    }
}

/// Returns a hash that changes with every decision of an operator, and with every pin and unpin.
/// Computing it reads no refs.
///
/// It covers the whole head and whole lanes of the history, so that a future kind of rule is backed
/// up promptly without being listed here.
pub(crate) fn decisions_hash(consensus: &dyn Consensus) -> anyhow::Result<u64> {
    let entries = match consensus.applied_record(&RecordKey::HistoryIndex)? {
        Some(Record::HistoryIndex(index)) => [Lane::Admin, Lane::Operators, Lane::ClientPins]
            .map(|lane| index.lanes.get(&lane).map_or(0, |bounds| bounds.written)),
        _ => [0; 3],
    };
    let state = consensus.state().borrow().clone();
    let head = state.cluster.map(|cluster| Head::of(cluster, &state, 0));
    let head = serde_json::to_vec(&head)?;
    Ok(hash((
        head,
        entries,
        state.blocks,
        state.blob_purges.latest(),
    )))
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
