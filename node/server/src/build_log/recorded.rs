//! One build, as calls add to it.

use std::{
    collections::HashSet,
    hash::{DefaultHasher, Hash, Hasher},
};

use weir_proto::cluster::{
    Build, BuildEntry, RejectedCalls,
    build_entry::{Cache, Outcome},
};

use super::Call;

/// Hits, misses and pushes whose names a build keeps on one node. Further ones are only counted.
pub const NAMES_PER_CLASS: u64 = 2_000;

/// Kinds of rejected calls that a build keeps.
const MAX_REJECTIONS: usize = 20;

/// Memory beside the text, including the spare capacity of lists and tables.
const BUILD_BYTES: usize = 2_048;
const ENTRY_BYTES: usize = 160;

/// The list that an entry is in.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Class {
    #[default]
    Misses,
    Hits,
    Pushes,
}

impl Class {
    pub fn of(entry: &BuildEntry) -> Self {
        match entry.outcome() {
            Outcome::Hit => Self::Hits,
            Outcome::Pushed | Outcome::Dropped => Self::Pushes,
            _ => Self::Misses,
        }
    }

    pub fn count(self, build: &Build) -> u64 {
        match self {
            Self::Misses => build.misses,
            Self::Hits => build.hits,
            Self::Pushes => build.pushes,
        }
    }

    pub(super) fn counter(self, build: &mut Build) -> &mut u64 {
        match self {
            Self::Misses => &mut build.misses,
            Self::Hits => &mut build.hits,
            Self::Pushes => &mut build.pushes,
        }
    }
}

/// What makes two entries the same. Only the first lookup of a name counts, since clients retry.
/// Clients of values do not, and have no invocation id that would end the build in which they missed.
pub(super) fn identity(entry: &BuildEntry) -> u64 {
    let mut hasher = DefaultHasher::new();
    let class = Class::of(entry);
    let is_value_hit = entry.cache() == Cache::Values && class == Class::Hits;
    (&entry.name, class == Class::Pushes, is_value_hit).hash(&mut hasher);
    hasher.finish()
}

#[derive(Debug)]
pub(super) struct Recorded {
    pub(super) build: Build,
    seen: HashSet<u64>,
}

impl Recorded {
    pub(super) fn new(build: Build) -> Self {
        let seen = build.entries.iter().map(identity).collect();
        Self { build, seen }
    }

    /// An estimate of its memory.
    pub(super) fn bytes(&self) -> usize {
        let entries = self.build.entries.iter().map(entry_bytes);
        let rejections = self.build.rejected.iter().map(rejection_bytes);
        BUILD_BYTES + entries.chain(rejections).sum::<usize>()
    }

    /// The build without its entries.
    pub(super) fn summary(&mut self) -> Build {
        let entries = std::mem::take(&mut self.build.entries);
        let summary = self.build.clone();
        self.build.entries = entries;
        summary
    }

    /// Returns by how much [`Self::bytes`] grows.
    pub(super) fn add(&mut self, call: Call<'_>) -> usize {
        let build = &mut self.build;
        build.last_ms = build.last_ms.max(call.at_ms);
        build.downloaded_bytes += call.sent_bytes;
        build.uploaded_bytes += call.noted.received_bytes;
        let mut bytes = call.rejected.map_or(0, |calls| add_rejected(build, calls));
        if let Some(entry) = call.noted.entry
            && let id = identity(&entry)
            && !self.seen.contains(&id)
        {
            let count = Class::of(&entry).counter(build);
            *count += 1;
            if *count <= NAMES_PER_CLASS {
                self.seen.insert(id);
                bytes += entry_bytes(&entry);
                let at = call.at_ms / 1_000;
                build.entries.push(BuildEntry { at, ..entry });
            }
        }
        bytes
    }
}

/// Returns the memory that the calls add.
pub(super) fn add_rejected(build: &mut Build, calls: RejectedCalls) -> usize {
    let is_alike = |it: &RejectedCalls| it.method == calls.method && it.code == calls.code;
    if let Some(index) = build.rejected.iter().position(is_alike) {
        build.rejected[index].count += calls.count;
    } else if build.rejected.len() < MAX_REJECTIONS {
        let bytes = rejection_bytes(&calls);
        build.rejected.push(calls);
        return bytes;
    }
    0
}

fn entry_bytes(entry: &BuildEntry) -> usize {
    ENTRY_BYTES + entry.name.len() + entry.label.len()
}

fn rejection_bytes(calls: &RejectedCalls) -> usize {
    2 * ENTRY_BYTES + calls.message.len()
}
