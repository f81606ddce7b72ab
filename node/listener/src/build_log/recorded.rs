//! The record of one build, which grows as calls are added to it.

use std::{
    collections::HashSet,
    hash::{DefaultHasher, Hash, Hasher},
};

use weir_proto::cluster::{
    Build, BuildEntry, RejectedCalls,
    build_entry::{Cache, Outcome},
};

use weir_metadata::refs::artifact_name::ArtifactName;

use super::Call;

/// Maximum number of names that a build lists on one node for each class (hits, misses, pushes,
/// sources). Further entries are only counted.
pub const NAMES_PER_CLASS: u64 = 2_000;

/// Maximum number of distinct kinds of rejected calls that a build records.
const MAX_REJECTIONS: usize = 20;

/// Maximum number of project names that a build records.
const MAX_PROJECTS: usize = 4;

const SOURCE_PREFIX: &str = "urn:fdc:buildstream.build:2020:source:";

/// The number of recent entries that are searched for an element's other lookup.
const RECENT_ENTRIES: usize = 64;

/// The estimated memory of a build excluding its text, but including the spare capacity of its
/// lists and tables. `ENTRY_BYTES` is the same estimate for one entry.
const BUILD_BYTES: usize = 2_048;
const ENTRY_BYTES: usize = 160;

/// The list of a build in which an entry is shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Class {
    #[default]
    Misses,
    Hits,
    Pushes,
    /// Lookups and pushes of BuildStream's sources. They are separate because BuildStream's own
    /// summary counts only elements.
    Sources,
}

impl Class {
    pub fn of(entry: &BuildEntry) -> Self {
        match entry.outcome() {
            _ if entry.name.starts_with(SOURCE_PREFIX) => Self::Sources,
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
            Self::Sources => build.sources,
        }
    }

    fn counter(self, build: &mut Build) -> &mut u64 {
        match self {
            Self::Misses => &mut build.misses,
            Self::Hits => &mut build.hits,
            Self::Pushes => &mut build.pushes,
            Self::Sources => &mut build.sources,
        }
    }
}

/// Returns a hash that is equal for duplicate entries. Only the first lookup of a name counts,
/// since clients retry. Key-value clients do not retry, and have no invocation id to end the build
/// in which they missed, so their later hit is a separate entry.
fn identity(entry: &BuildEntry) -> u64 {
    let mut hasher = DefaultHasher::new();
    let is_push = matches!(entry.outcome(), Outcome::Pushed | Outcome::Dropped);
    let is_value_hit = entry.cache() == Cache::Values && entry.outcome() == Outcome::Hit;
    (&entry.name, is_push, is_value_hit).hash(&mut hasher);
    hasher.finish()
}

fn artifact(entry: &BuildEntry) -> Option<ArtifactName<'_>> {
    ArtifactName::of_uri(&entry.name).filter(|_| entry.cache() == Cache::Refs)
}

/// Returns `true` for two lookups that BuildStream counts as one pull. In non-strict mode, it
/// follows a miss immediately with a lookup of the element's weak key.
fn is_one_pull(first: &BuildEntry, second: &BuildEntry) -> bool {
    let element = |entry| artifact(entry).map(|name| (name.project, name.element));
    let classes = [first, second].map(Class::of);
    matches!(
        classes,
        [Class::Misses, Class::Misses | Class::Hits] | [Class::Hits, Class::Misses]
    ) && element(first).is_some_and(|pair| Some(pair) == element(second))
}

#[derive(Debug)]
pub(super) struct Recorded {
    pub(super) build: Build,
    seen: HashSet<u64>,
    /// The number of listed entries, indexed by `Class`.
    listed: [u64; 4],
}

impl Recorded {
    pub(super) fn new(build: Build) -> Self {
        let seen = build.entries.iter().map(identity).collect();
        let mut listed = [0; 4];
        for entry in &build.entries {
            listed[Class::of(entry) as usize] += 1;
        }
        Self {
            build,
            seen,
            listed,
        }
    }

    /// Returns an estimate of the build's memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        let entries = self.build.entries.iter().map(entry_bytes);
        let rejections = self.build.rejected.iter().map(rejection_bytes);
        BUILD_BYTES + entries.chain(rejections).sum::<usize>()
    }

    /// Returns a copy of the build without its entries.
    pub(super) fn summary(&mut self) -> Build {
        let entries = std::mem::take(&mut self.build.entries);
        let summary = self.build.clone();
        self.build.entries = entries;
        summary
    }

    /// Adds a call to the build. Returns the change in [`Self::bytes`].
    pub(super) fn add(&mut self, call: Call<'_>) -> isize {
        let build = &mut self.build;
        build.last_ms = build.last_ms.max(call.at_ms);
        build.downloaded_bytes += call.sent_bytes;
        build.uploaded_bytes += call.noted.received_bytes;
        let bytes = call.rejected.map_or(0, |calls| add_rejected(build, calls));
        let Some(entry) = call.noted.entry else {
            return bytes.cast_signed();
        };
        if let Some(name) = artifact(&entry) {
            add_project(build, name.project);
        }
        // A check before a push is not counted, because its outcome neither saves nor causes a
        // build.
        if call.noted.precedes_push {
            return bytes.cast_signed();
        }
        *Class::of(&entry).counter(build) += 1;
        let at = call.at_ms / 1_000;
        bytes.cast_signed() + self.list(BuildEntry { at, ..entry }, NAMES_PER_CLASS)
    }

    /// Adds an already counted entry to the list, and undoes the count if the client itself would
    /// not count it. Returns the change in [`Self::bytes`].
    pub(super) fn list(&mut self, entry: BuildEntry, limit: u64) -> isize {
        let id = identity(&entry);
        let class = Class::of(&entry);
        if self.seen.contains(&id) {
            // Key-value clients count every read.
            if entry.cache() != Cache::Values {
                self.uncount(class);
            }
            return 0;
        }
        let mut bytes = 0;
        if let Some(index) = self.same_pull(&entry) {
            self.uncount(Class::Misses);
            if class == Class::Misses {
                return 0;
            }
            let miss = self.build.entries.remove(index);
            self.seen.remove(&identity(&miss));
            self.listed[Class::Misses as usize] -= 1;
            bytes -= entry_bytes(&miss).cast_signed();
        }
        if self.listed[class as usize] < limit {
            self.listed[class as usize] += 1;
            self.seen.insert(id);
            bytes += entry_bytes(&entry).cast_signed();
            self.build.entries.push(entry);
        }
        bytes
    }

    /// Returns the index of the other lookup that belongs to the same pull as `entry`, if it
    /// happened in the same or the previous second.
    fn same_pull(&self, entry: &BuildEntry) -> Option<usize> {
        artifact(entry)?;
        let recent = self
            .build
            .entries
            .iter()
            .enumerate()
            .rev()
            .take(RECENT_ENTRIES);
        let mut recent = recent.take_while(|(_, build_entry)| build_entry.at + 1 >= entry.at);
        recent.find_map(|(index, build_entry)| is_one_pull(build_entry, entry).then_some(index))
    }

    fn uncount(&mut self, class: Class) {
        let count = class.counter(&mut self.build);
        *count = count.saturating_sub(1);
    }
}

pub(super) fn add_project(build: &mut Build, project: &str) {
    if build.projects.len() < MAX_PROJECTS && !build.projects.iter().any(|text| text == project) {
        build.projects.push(project.to_owned());
    }
}

/// Adds rejected calls to a build, and returns the additional memory in bytes.
pub(super) fn add_rejected(build: &mut Build, calls: RejectedCalls) -> usize {
    let is_alike = |rejected_calls: &RejectedCalls| {
        rejected_calls.method == calls.method && rejected_calls.code == calls.code
    };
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
