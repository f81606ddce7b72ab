//! Running checksum of the applied log, and its recent values.
//!
//! Raft assumes that two entries with the same term and index are identical, and never checks what
//! a node has applied. Restored volumes break both assumptions. The checksum covers every entry
//! since the cluster began to [keep one](ClusterState::has_log_checksum), and the cluster state at
//! that entry.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use weir_metadata::ClusterState;

use crate::{
    codec,
    ref_store::{Position, RowSum},
    types::Entry,
};

/// Maximum number of retained checkpoints, which take 384 KiB. A follower that is further behind is
/// compared once it has caught up.
const MAX_CHECKPOINTS: usize = 8_192;

/// The id of an applied entry, and the checksums of the log and of the rows up to that entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) checksum: Option<u64>,
    /// The checksum of all rows after the entry. Release 1.4.0 has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rows: Option<u64>,
}

impl Checkpoint {
    /// Returns the checkpoint for `position`, or `None` if no entry has been applied.
    pub(crate) fn of(position: &Position, sum: RowSum) -> Option<Self> {
        position.last.map(|last| Self {
            term: last.leader_id.term,
            index: last.index,
            checksum: position.checksum,
            rows: Some(sum.checksum),
        })
    }

    /// Returns `true` if both checkpoints follow the same entries, whatever their rows are.
    pub(crate) fn has_log_of(&self, other: &Self) -> bool {
        (self.term, self.index, self.checksum) == (other.term, other.index, other.checksum)
    }
}

/// Returns the running checksum after adding `entry`.
pub(super) fn advance(checksum: u64, entry: &Entry) -> u64 {
    hash(checksum, &codec::encode(entry))
}

/// Returns the initial checksum, or `None` if the cluster version predates checksums.
pub(super) fn begin(state: &ClusterState) -> Option<u64> {
    state
        .has_log_checksum()
        .then(|| hash(0, &codec::encode(state)))
}

fn hash(before: u64, bytes: &[u8]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&before.to_le_bytes()).update(bytes);
    let mut checksum = [0; 8];
    hasher.finalize_xof().fill(&mut checksum);
    u64::from_le_bytes(checksum)
}

/// Checkpoints of the latest applied entries, without gaps.
#[derive(Default)]
pub(crate) struct Trail(VecDeque<Checkpoint>);

impl Trail {
    /// Appends checkpoints. A gap in their indices, as after installing a snapshot, clears the
    /// older ones.
    pub(crate) fn extend(&mut self, checkpoints: &[Checkpoint]) {
        for next in checkpoints {
            if self.last().is_some_and(|last| last.index + 1 != next.index) {
                self.0.clear();
            }
            if self.0.len() == MAX_CHECKPOINTS {
                self.0.pop_front();
            }
            self.0.push_back(*next);
        }
    }

    pub(crate) fn last(&self) -> Option<Checkpoint> {
        self.0.back().copied()
    }

    /// Returns the checkpoint at `index`, or else the nearest retained one.
    pub(crate) fn nearest(&self, index: u64) -> Option<Checkpoint> {
        let offset = index.saturating_sub(self.0.front()?.index);
        self.0.get(offset as usize).copied().or_else(|| self.last())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoints(indices: std::ops::Range<u64>) -> Vec<Checkpoint> {
        let checkpoint = |index| Checkpoint {
            term: 1,
            index,
            checksum: None,
            rows: None,
        };
        indices.map(checkpoint).collect()
    }

    #[test]
    fn the_trail_is_bounded_and_has_no_gaps() {
        let mut trail = Trail::default();
        let nearest = |trail: &Trail, index| trail.nearest(index).map(|found| found.index);
        assert_eq!(nearest(&trail, 0), None);
        let end = 10 + MAX_CHECKPOINTS as u64;
        trail.extend(&checkpoints(0..end));
        let found = [3, 10, 500, end + 7].map(|index| nearest(&trail, index));
        assert_eq!(found, [10, 10, 500, end - 1].map(Some));
        trail.extend(&checkpoints(50_000..50_002));
        assert_eq!(nearest(&trail, 500), Some(50_000));
    }

    /// Nodes of different versions compare checksums, so changing the algorithm would make all
    /// followers reload their state.
    #[test]
    fn checksums_stay_as_they_are() {
        assert_eq!(hash(7, b"entry"), 3_929_399_673_257_802_862);
    }
}
