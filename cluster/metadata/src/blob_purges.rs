//! Purges of blobs: the hashes that no node may store or serve, and which nodes have erased them.
//!
//! A purge names hashes rather than digests, so it covers every namespace. It stays in force until
//! it is lifted, because a node that was down, a restored volume or a client may reintroduce the
//! content at any time.
//!
//! Purges have their own sequence numbers. Log indices would not work, because they restart when a
//! cluster is recovered from a survivor, while this state is preserved.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};
use weir_core::{Digest, DigestFunction, NodeId, types::digest::hex};

use super::{ChunkErasure, ClusterState};

/// Maximum number of active blob purges. They take about 100 KB of the cluster state, which is
/// always transferred whole.
pub const MAX_BLOB_PURGES: usize = 1_000;

/// A content hash, independent of digest function and namespace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ContentHash(#[serde(with = "serde_bytes")] pub [u8; 32]);

/// The active blob purges, and each node's progress in erasing them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlobPurges {
    /// Number of the latest purge, even if it was lifted.
    latest: u64,
    hashes: BTreeMap<ContentHash, BlobPurge>,
    /// For each member, the purge number up to which it has erased all purged blobs from its disk.
    pub(super) erased: BTreeMap<NodeId, u64>,
    /// The revision at which the current chunk search began. See [`Self::chunk_search`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) search: Option<u64>,
    /// The chunk erasure in progress. See [`Self::chunk_erasure`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) erasure: Option<ChunkErasure>,
    /// The blob that lists the chunks of all purged blobs. See [`Self::purged_chunks`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) chunks: Option<Digest>,
}

/// The purge of one blob. It is shared by the blob's hashes under different digest functions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlobPurge {
    #[serde(rename = "n")]
    pub number: u64,
    /// Unix time of the purge, for display only.
    #[serde(rename = "t")]
    pub at: u64,
    /// `true` if the blob is known to be too small to have been chunked.
    #[serde(rename = "s", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_small: bool,
}

impl BlobPurges {
    /// Returns `true` if no blob purge is active.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    #[must_use]
    pub fn contains(&self, hash: &[u8; 32]) -> bool {
        self.hashes.contains_key(&ContentHash(*hash))
    }

    /// Returns the purged hashes in ascending order.
    pub fn hashes(&self) -> impl Iterator<Item = ContentHash> {
        self.hashes.keys().copied()
    }

    /// Returns the active purges with their hashes, oldest first.
    #[must_use]
    pub fn list(&self) -> BTreeMap<BlobPurge, BTreeSet<ContentHash>> {
        let mut list: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (hash, purge) in &self.hashes {
            list.entry(*purge).or_default().insert(*hash);
        }
        list
    }

    /// Returns `hashes` together with all other hashes that belong to the same purges.
    #[must_use]
    pub fn with_aliases(&self, hashes: &BTreeSet<ContentHash>) -> BTreeSet<ContentHash> {
        let known = hashes.iter().filter_map(|hash| self.hashes.get(hash));
        let known: BTreeSet<_> = known.collect();
        let aliases = self
            .hashes
            .iter()
            .filter(|(_, purge)| known.contains(purge));
        aliases
            .map(|(hash, _)| hash)
            .chain(hashes)
            .copied()
            .collect()
    }

    /// Returns the number of the latest purge, or 0 if there has been none.
    #[must_use]
    pub fn latest(&self) -> u64 {
        self.latest
    }

    /// Returns the purge number up to which `node` has erased all purged blobs.
    #[must_use]
    pub fn erased_by(&self, node: NodeId) -> u64 {
        self.erased.get(&node).copied().unwrap_or(0)
    }

    pub(super) fn is_unused(&self) -> bool {
        self.latest == 0 && self.search.is_none()
    }

    /// Purges a blob. If the blob is already purged, it gets a new purge number, so that all nodes
    /// search their disks again.
    pub fn add(&mut self, hashes: &BTreeSet<ContentHash>, at: u64) -> Result<(), String> {
        self.add_sized(hashes, at, false)
    }

    pub(super) fn add_sized(
        &mut self,
        hashes: &BTreeSet<ContentHash>,
        at: u64,
        is_small: bool,
    ) -> Result<(), String> {
        let functions = DigestFunction::ALL;
        let hashes = self.with_aliases(hashes);
        if !(1..=functions.len()).contains(&hashes.len()) {
            return Err("a purge needs one hash of the blob, or one per digest function".into());
        }
        let is_of_nothing =
            |function: &DigestFunction| hashes.contains(&ContentHash(function.hash_of_nothing()));
        if functions.iter().any(is_of_nothing) {
            return Err("the empty blob is never stored and cannot be purged".into());
        }
        let is_new = !hashes.iter().any(|hash| self.hashes.contains_key(hash));
        if is_new && self.list().len() >= MAX_BLOB_PURGES {
            return Err(format!(
                "{MAX_BLOB_PURGES} purges are active, which is the limit; list them with `weir \
                 blob purges`, and lift old ones with `weir blob unpurge`"
            ));
        }
        self.latest += 1;
        let number = self.latest;
        let purged = hashes.into_iter().map(|hash| {
            (
                hash,
                BlobPurge {
                    number,
                    at,
                    is_small,
                },
            )
        });
        self.hashes.extend(purged);
        Ok(())
    }

    /// Lifts the purges that contain any of these hashes. Fails if one of the hashes is not purged.
    pub(super) fn lift(&mut self, hashes: &BTreeSet<ContentHash>) -> Result<(), String> {
        if let Some(unknown) = hashes.iter().find(|hash| !self.contains(&hash.0)) {
            return Err(format!("{unknown} is not purged; see `weir blob purges`"));
        }
        for hash in self.with_aliases(hashes) {
            self.hashes.remove(&hash);
        }
        if self.hashes.values().all(|purge| purge.is_small) {
            self.chunks = None;
        }
        Ok(())
    }
}

/// Records that a member has erased all purges up to a number.
pub(super) fn mark_erased(state: &mut ClusterState, id: NodeId, number: u64) -> Result<(), String> {
    let members = &state.members;
    let purges = &mut state.blob_purges;
    if !members.contains_key(&id) {
        return Err(format!("node {id} is not a member"));
    }
    if !(1..=purges.latest).contains(&number) {
        return Err(format!("there is no purge {number}"));
    }
    purges.erased.retain(|id, _| members.contains_key(id));
    let erased = purges.erased.entry(id).or_default();
    *erased = number.max(*erased);
    Ok(())
}

impl fmt::Display for ContentHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    fn hashes(numbers: &[u16]) -> BTreeSet<ContentHash> {
        let hash = |number: &u16| DigestFunction::Sha256.hash(&number.to_le_bytes());
        numbers.iter().map(hash).map(ContentHash).collect()
    }

    #[test]
    fn the_hashes_of_a_blob_are_renewed_and_lifted_together() {
        let mut purges = BlobPurges::default();
        purges.add(&hashes(&[1, 2]), 10).unwrap();
        purges.add(&hashes(&[3]), 20).unwrap();
        purges.add(&hashes(&[2]), 30).unwrap();
        let expected = [
            (
                BlobPurge {
                    number: 2,
                    at: 20,
                    is_small: false,
                },
                hashes(&[3]),
            ),
            (
                BlobPurge {
                    number: 3,
                    at: 30,
                    is_small: false,
                },
                hashes(&[1, 2]),
            ),
        ];
        assert_eq!(purges.list(), expected.into());
        assert!(purges.lift(&hashes(&[1, 4])).is_err());
        purges.lift(&hashes(&[1])).unwrap();
        assert_eq!(BTreeSet::from_iter(purges.hashes()), hashes(&[3]));
        assert_eq!(purges.latest(), 3);
    }

    #[test]
    fn only_members_report_erasure_and_only_of_known_purges() {
        let mut state = ClusterState::default();
        let id = NodeId(1);
        state.members.insert(id, member(1));
        for number in [1, 2] {
            state.blob_purges.add(&hashes(&[number]), 0).unwrap();
        }
        assert!(mark_erased(&mut state, NodeId(2), 1).is_err());
        assert!(mark_erased(&mut state, id, 3).is_err());
        mark_erased(&mut state, id, 2).unwrap();
        mark_erased(&mut state, id, 1).unwrap();
        assert_eq!(state.blob_purges.erased_by(id), 2);
    }

    mod slow {
        use super::*;

        #[test]
        #[ignore = "slow"]
        fn invalid_purges_and_those_over_the_limit_change_nothing() {
            let mut purges = BlobPurges::default();
            let empty = ContentHash(DigestFunction::Blake3.hash_of_nothing());
            for invalid in [hashes(&[]), hashes(&[1, 2, 3]), [empty].into()] {
                assert!(purges.add(&invalid, 0).is_err());
            }
            assert!(purges.is_unused());
            for number in 1..=MAX_BLOB_PURGES as u16 {
                purges.add(&hashes(&[number]), 0).unwrap();
            }
            let full = purges.clone();
            let rejection = purges.add(&hashes(&[0]), 0).unwrap_err();
            assert!(rejection.contains("weir blob unpurge"), "{rejection}");
            assert_eq!(purges, full);
            purges.add(&hashes(&[1]), 0).unwrap();
        }
    }
}
