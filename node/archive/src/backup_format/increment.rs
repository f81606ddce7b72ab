//! Increments: backups that list only the refs and records that differ from another backup.
//!
//! A full backup has level 0, and an increment one more than its base. The writer remembers the
//! level at which each line last changed, so it can choose any backup of its chain as the base.

use std::{collections::HashMap, sync::Arc};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weir_metadata::RefKey;

/// Identifies a ref by its key, and any other line by its text.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct LineId(u128);

impl LineId {
    pub(super) fn of_text(text: &[u8]) -> Self {
        let mut first = [0; 16];
        first.copy_from_slice(&Sha256::digest(text)[..16]);
        Self(u128::from_be_bytes(first))
    }

    pub(crate) fn of_ref(key: &RefKey) -> serde_json::Result<Self> {
        Ok(Self::of_text(&serde_json::to_vec(key)?))
    }

    /// Returns the short form, by which removals name a line. A collision cannot remove the wrong
    /// line, because no removal is written while any line has that short ID.
    pub(super) fn short(self) -> u64 {
        (self.0 >> 64) as u64
    }
}

/// The lines of its base that an increment overrides.
#[derive(Default)]
pub(crate) struct Overrides {
    pub(super) written: Vec<LineId>,
    pub(super) removed: Vec<u64>,
}

/// The overrides of a chain of backups, each with the depth of the newest backup that has it.
#[derive(Default)]
pub(crate) struct Overlay {
    written: HashMap<LineId, usize>,
    removed: HashMap<u64, usize>,
}

impl Overlay {
    /// Adds the overrides of a backup. The newest has depth 0, and must be added first.
    pub(crate) fn add(&mut self, depth: usize, overrides: Overrides) {
        for id in overrides.written {
            self.written.entry(id).or_insert(depth);
        }
        for id in overrides.removed {
            self.removed.entry(id).or_insert(depth);
        }
    }

    /// Returns `true` if a newer backup replaces or removes this line of the backup at `depth`.
    pub(crate) fn hides(&self, depth: usize, id: LineId) -> bool {
        let depths = self
            .written
            .get(&id)
            .into_iter()
            .chain(self.removed.get(&id.short()));
        depths.min().is_some_and(|newest| *newest < depth)
    }
}

/// The hash that marks a removed line.
const REMOVED: [u8; 7] = [0; 7];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct KnownLine {
    id: u64,
    hash: [u8; 7],
    level: u8,
}

/// The lines of the last backup, and those removed since the full one, in 16 bytes each. Sorted.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct LineIndex(Vec<KnownLine>);

impl LineIndex {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the number of lines that last changed at each of the first `levels` levels.
    pub(crate) fn counts(&self, levels: usize) -> Vec<usize> {
        let mut counts = [0; 256];
        self.0
            .iter()
            .for_each(|line| counts[usize::from(line.level)] += 1);
        counts.into_iter().take(levels).collect()
    }
}

/// Selects the lines that a backup of some level must contain, and builds the next index.
#[derive(Default)]
pub(crate) struct LineSelector {
    previous: Arc<LineIndex>,
    level: u8,
    lines: Vec<KnownLine>,
}

impl LineSelector {
    pub(crate) fn new(previous: Arc<LineIndex>, level: u8) -> Self {
        Self {
            previous,
            level,
            lines: Vec::new(),
        }
    }

    /// Records a line of the current state. Returns `true` if the base does not have this content.
    pub(super) fn selects(&mut self, id: LineId, content: &[u8]) -> bool {
        let id = id.short();
        let [hash @ .., _] = LineId::of_text(content).short().to_be_bytes();
        let previous = &self.previous.0;
        let found = previous.binary_search_by_key(&(id, hash), |line| (line.id, line.hash));
        let level = found.map_or(self.level, |at| previous[at].level.min(self.level));
        self.lines.push(KnownLine { id, hash, level });
        level == self.level
    }

    /// Returns the index of the new backup, and the short IDs of the lines that it must remove.
    pub(super) fn finish(mut self) -> (LineIndex, Vec<u64>) {
        self.lines.sort_unstable();
        let is_gone = |old: &&KnownLine| {
            self.lines
                .binary_search_by_key(&old.id, |line| line.id)
                .is_err()
        };
        let gone = self.previous.0.iter().filter(is_gone).map(|old| KnownLine {
            id: old.id,
            hash: REMOVED,
            level: if old.hash == REMOVED {
                old.level.min(self.level)
            } else {
                self.level
            },
        });
        let gone: Vec<_> = gone.collect();
        let removals = gone
            .iter()
            .filter(|line| line.level == self.level)
            .map(|line| line.id)
            .collect();
        self.lines.extend(gone);
        self.lines.sort_unstable();
        self.lines.shrink_to_fit();
        (LineIndex(self.lines), removals)
    }
}
