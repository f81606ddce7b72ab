//! Sums the sizes of groups of refs that share blobs, in bounded memory and without I/O.
//!
//! Each blob lists the groups that need it. When that takes too much memory, only a sample of the
//! blobs is retained, chosen by hash and size as in
//! [`DistinctBytes`](weir_replication::retention::DistinctBytes). A blob is in the sample for all
//! groups or for none, so the sample still shows what groups share.

use std::{cmp::Reverse, collections::HashMap};

use indexmap::IndexSet;
use weir_core::{Digest, memory};
use weir_replication::retention::{is_sampled, survey::key_of};

/// Memory limit of the sample, enough for about 100,000 blobs.
const SAMPLE_BYTES: usize = 12 << 20;
const BLOB_BYTES: usize = 80;
const MEMBERSHIP_BYTES: usize = 2 * size_of::<GroupId>();

/// Maximum number of groups. Any further groups are merged into one unreported group per dimension.
const MAX_GROUPS: usize = 100_000;

/// Period over which growth is measured, in seconds.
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

/// Numeric id of a group. The lowest ids are reserved for the unreported overflow group of each
/// dimension.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct GroupId(u32);

#[derive(Debug)]
pub(crate) struct Usage {
    pub(crate) group: Group,
    /// Total size of the blobs that the group needs, each counted once.
    pub(crate) bytes: u64,
    /// Total size of the blobs that no other group of the same dimension needs. Removing the group
    /// would free this much.
    pub(crate) exclusive_bytes: u64,
    /// Total size of the group's blobs that no ref needed [`GROWTH_SECONDS`] ago.
    pub(crate) new_bytes: u64,
}

#[derive(Default)]
pub(super) struct Tally {
    groups: IndexSet<Group>,
    blobs: HashMap<u64, Sampled>,
    /// Sampling threshold in bytes. A blob below this size is sampled with the probability `size /
    /// threshold`.
    threshold: u64,
    memory_bytes: usize,
}

struct Sampled {
    size: u64,
    first_pushed_at: u64,
    /// Groups that need the blob, sorted by id.
    groups: Vec<GroupId>,
}

impl Tally {
    /// Group of the refs that retention rules retain. Removing a pin frees none of their blobs.
    pub(super) const RULES: GroupId = GroupId(Dimension::Pin as u32);

    pub(super) fn group(&mut self, dimension: Dimension, instance: &str, name: &str) -> GroupId {
        let group = Group {
            dimension,
            instance: instance.to_owned(),
            name: name.to_owned(),
        };
        let index = if self.groups.len() < MAX_GROUPS {
            Some(self.groups.insert_full(group).0)
        } else {
            self.groups.get_index_of(&group)
        };
        GroupId(index.map_or(dimension as usize, |index| DIMENSIONS.len() + index) as u32)
    }

    /// Returns `false` if the blob is not in the sample, so that [`Self::add`] would ignore it.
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

    /// Returns the usage of each group, largest first.
    pub(super) fn finish(self, now: u64) -> Vec<Usage> {
        let dimensions = DIMENSIONS.into_iter();
        let dimensions =
            Vec::from_iter(dimensions.chain(self.groups.iter().map(|group| group.dimension)));
        let dimension = |group: &GroupId| dimensions[group.0 as usize] as usize;
        let mut sums = vec![[0_u64; 3]; dimensions.len()];
        for blob in self.blobs.values() {
            let mut owners = [0_u32; DIMENSIONS.len()];
            (blob.groups.iter()).for_each(|group| owners[dimension(group)] += 1);
            let is_new = now < blob.first_pushed_at.saturating_add(GROWTH_SECONDS);
            for group in &blob.groups {
                let counts = [true, owners[dimension(group)] == 1, is_new];
                for (sum, _) in
                    (sums[group.0 as usize].iter_mut().zip(counts)).filter(|pair| pair.1)
                {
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

        /// Two projects share a third of the blobs, and a retention rule retains the shared blobs.
        #[test]
        #[ignore = "slow"]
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
                    [0, 1, 2].map(|number| third(number).map(|digest| digest.size).sum::<u64>());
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
