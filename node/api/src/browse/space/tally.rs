//! Bytes of groups of refs that share blobs, in bounded memory. Pure.
//!
//! Each blob lists the groups that need it. When that takes too much memory, only a sample of the
//! blobs is kept, chosen by hash and size as in [`DistinctBytes`](weir_replication::retention::DistinctBytes).
//! A blob is in the sample for all groups or for none, so what they share stays known.

use std::{cmp::Reverse, collections::HashMap};

use indexmap::IndexSet;
use weir_core::{Digest, memory};
use weir_replication::retention::{is_sampled, survey::key_of};

/// Memory of the sample, which holds some 100,000 blobs.
const SAMPLE_BYTES: usize = 12 << 20;
const BLOB_BYTES: usize = 80;
const MEMBERSHIP_BYTES: usize = 2 * size_of::<GroupId>();

/// Further groups are counted as one in each dimension, and not reported.
const MAX_GROUPS: usize = 100_000;

/// The time over which growth is measured.
pub(crate) const GROWTH_SECONDS: u64 = 7 * 86_400;

/// A way to divide refs into groups.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Dimension {
    Instance,
    Project,
    Element,
    Part,
    Identity,
    Pin,
}

const DIMENSIONS: [Dimension; 6] = {
    use Dimension::{Element, Identity, Instance, Part, Pin, Project};
    [Instance, Project, Element, Part, Identity, Pin]
};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Group {
    pub(crate) dimension: Dimension,
    pub(crate) instance: String,
    pub(crate) name: String,
}

/// The first ids are those of the unreported group of each dimension.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct GroupId(u32);

#[derive(Debug)]
pub(crate) struct Usage {
    pub(crate) group: Group,
    /// Of all blobs that the group needs, each counted once.
    pub(crate) bytes: u64,
    /// Of those that no other group of its dimension needs: what removing it would free.
    pub(crate) exclusive_bytes: u64,
    /// Of those that no ref needed [`GROWTH_SECONDS`] ago.
    pub(crate) new_bytes: u64,
}

#[derive(Default)]
pub(super) struct Tally {
    groups: IndexSet<Group>,
    blobs: HashMap<u64, Sampled>,
    /// A smaller blob is in the sample with the probability `size / threshold`.
    threshold: u64,
    memory_bytes: usize,
}

struct Sampled {
    size: u64,
    first_pushed_at: u64,
    /// Sorted.
    groups: Vec<GroupId>,
}

impl Tally {
    /// The refs that retention rules keep. Removing a pin frees none of their blobs.
    pub(super) const RULES: GroupId = GroupId(Dimension::Pin as u32);

    pub(super) fn group(&mut self, dimension: Dimension, instance: &str, name: &str) -> GroupId {
        let group = Group {
            dimension,
            instance: instance.to_owned(),
            name: name.to_owned(),
        };
        let index = match self.groups.len() < MAX_GROUPS {
            true => Some(self.groups.insert_full(group).0),
            false => self.groups.get_index_of(&group),
        };
        GroupId(index.map_or(dimension as usize, |index| DIMENSIONS.len() + index) as u32)
    }

    /// `false` if [`Self::add`] would ignore the blob.
    pub(super) fn wants(&self, blob: &Digest) -> bool {
        is_sampled(key_of(blob), blob.size, self.threshold)
    }

    pub(super) fn add(&mut self, blob: &Digest, groups: &[GroupId], pushed_at: u64) {
        if !self.wants(blob) {
            return;
        }
        let sampled = self.blobs.entry(key_of(blob)).or_insert_with(|| {
            self.memory_bytes += BLOB_BYTES;
            Sampled {
                size: blob.size,
                first_pushed_at: pushed_at,
                groups: Vec::with_capacity(groups.len()),
            }
        });
        sampled.first_pushed_at = sampled.first_pushed_at.min(pushed_at);
        for group in groups {
            if let Err(place) = sampled.groups.binary_search(group) {
                sampled.groups.insert(place, *group);
                self.memory_bytes += MEMBERSHIP_BYTES;
            }
        }
        while self.memory_bytes > memory::scaled(SAMPLE_BYTES) && self.threshold < u64::MAX {
            self.thin_out();
        }
    }

    pub(super) fn is_exact(&self) -> bool {
        self.threshold == 0
    }

    /// The groups, largest first.
    pub(super) fn finish(self, now: u64) -> Vec<Usage> {
        let dimensions = DIMENSIONS.into_iter();
        let dimensions =
            Vec::from_iter(dimensions.chain(self.groups.iter().map(|it| it.dimension)));
        let dimension = |group: &GroupId| dimensions[group.0 as usize] as usize;
        let mut sums = vec![[0_u64; 3]; dimensions.len()];
        for blob in self.blobs.values() {
            let mut owners = [0_u32; DIMENSIONS.len()];
            (blob.groups.iter()).for_each(|group| owners[dimension(group)] += 1);
            let is_new = now < blob.first_pushed_at.saturating_add(GROWTH_SECONDS);
            for group in &blob.groups {
                let counts = [true, owners[dimension(group)] == 1, is_new];
                for (sum, _) in (sums[group.0 as usize].iter_mut().zip(counts)).filter(|it| it.1) {
                    *sum = sum.saturating_add(blob.size.max(self.threshold));
                }
            }
        }
        let rows = self.groups.into_iter().zip(&sums[DIMENSIONS.len()..]);
        let rows = rows.map(|(group, &[bytes, exclusive_bytes, new_bytes])| Usage {
            group,
            bytes,
            exclusive_bytes,
            new_bytes,
        });
        let mut rows = Vec::from_iter(rows);
        rows.sort_by_key(|row| Reverse(row.bytes));
        rows
    }

    fn thin_out(&mut self) {
        let threshold = self.threshold.saturating_mul(2).max(64);
        (self.blobs).retain(|key, blob| is_sampled(*key, blob.size, threshold));
        let memberships: usize = self.blobs.values().map(|blob| blob.groups.len()).sum();
        self.memory_bytes = self.blobs.len() * BLOB_BYTES + memberships * MEMBERSHIP_BYTES;
        self.threshold = threshold;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blob(number: u64) -> Digest {
        Digest {
            size: 1 << (number % 20),
            ..Digest::of(&number.to_le_bytes())
        }
    }

    mod slow {
        use super::*;

        /// Two projects share a third of the blobs, and a rule keeps those.
        #[test]
        fn shared_blobs_count_in_each_group_but_are_freed_by_none() {
            for (count, tolerance) in [(3_000, 0.0), (300_000, 0.02)] {
                let mut tally = Tally::default();
                let [old, new] =
                    ["old", "new"].map(|name| tally.group(Dimension::Project, "", name));
                let pin = tally.group(Dimension::Pin, "", "4.2");
                let third = |which| {
                    (0..count)
                        .filter(move |number| number % 3 == which)
                        .map(blob)
                };
                for blob in third(0).chain(third(1)) {
                    tally.add(&blob, &[old, pin], 0);
                }
                for blob in third(1).chain(third(2)) {
                    tally.add(&blob, &[new, Tally::RULES], GROWTH_SECONDS);
                }
                assert_eq!(tally.is_exact(), tolerance == 0.0);
                assert!(tally.memory_bytes <= SAMPLE_BYTES);
                let [first, shared, last] =
                    [0, 1, 2].map(|it| third(it).map(|it| it.size).sum::<u64>());
                let rows = tally.finish(GROWTH_SECONDS);
                assert_eq!(rows.len(), 3);
                for row in rows {
                    let expected = match &*row.group.name {
                        "new" => [shared + last, last, last],
                        _ => [first + shared, first, 0],
                    };
                    let counted = [row.bytes, row.exclusive_bytes, row.new_bytes];
                    for (counted, expected) in counted.into_iter().zip(expected) {
                        let error = counted.abs_diff(expected) as f64;
                        assert!(error <= tolerance * expected as f64, "{row:?}: {expected}");
                    }
                }
            }
        }
    }
}
