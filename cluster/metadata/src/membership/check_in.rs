//! Check-in messages: what a starting node reports to its peers, and their response.

use crate::{ClusterVersion, apply::is_next_boot};

/// One start of a node's process, as its data directory records it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Start {
    /// ID of this boot.
    pub boot: u64,
    /// IDs of the earlier boots that the data directory still lists.
    pub known_boots: Vec<u64>,
    /// Index of the last entry in the node's Raft log.
    pub last_log_index: u64,
}

/// Number of random bits at the low end of a boot ID. The bits above them are its generation.
const RANDOM_BITS: u32 = 24;

/// Limit of generations. It leaves the top 12 bits of an ID zero, which distinguishes it from the
/// entirely random IDs of releases up to 1.2.
const MAX_GENERATION: u64 = 1 << 28;

impl Start {
    /// Number of boots from which a data directory begins to forget the oldest.
    pub const MAX_KNOWN_BOOTS: usize = 256;

    /// Returns the ID for a boot that follows the boots in `acknowledged`. Only a boot that the
    /// cluster has acknowledged begins a new generation, so an outdated copy of a data directory
    /// gains nothing by starting again and again.
    #[must_use]
    pub fn next_boot(acknowledged: &[u64], random: u64) -> u64 {
        let last = acknowledged.iter().copied().map(generation).max();
        (last.unwrap_or(0) + 1) << RANDOM_BITS | random >> (u64::BITS - RANDOM_BITS)
    }

    /// Returns `true` if the data directory may have had boots that it no longer lists.
    #[must_use]
    pub(crate) fn may_have_forgotten(&self) -> bool {
        self.known_boots.len() >= Self::MAX_KNOWN_BOOTS
    }

    /// Returns `true` if the boot `announced` proves that the node has started from another copy
    /// of this data directory. An old boot that the directory may have forgotten proves nothing.
    #[must_use]
    pub fn is_superseded_by(&self, announced: u64) -> bool {
        let is_later = generation(announced) >= generation(self.boot).max(1);
        !is_next_boot(announced, self.boot, &self.known_boots)
            && (is_later || !self.may_have_forgotten())
    }
}

/// Returns the generation of a boot, or 0 if its ID has none.
fn generation(boot: u64) -> u64 {
    match boot >> RANDOM_BITS {
        generation @ ..MAX_GENERATION => generation,
        _ => 0,
    }
}

/// The response to a node that checks in.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CheckIn {
    /// The node may participate, provided that it supports the cluster version. `by_leader` is set
    /// if the response comes from a leader with a majority.
    Welcome {
        by_leader: bool,
        version: ClusterVersion,
    },
    /// The node was removed from the cluster.
    Removed,
    /// The node's data directory is an outdated copy. `why` describes what is missing from it.
    Outdated { why: String },
}
