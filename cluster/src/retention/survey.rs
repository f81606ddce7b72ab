//! Survey: the refs and bytes that each rule, instance and part of artifacts has. Pure.
//!
//! Refs share blobs, so bytes can only be added up by digest. Of many blobs a sample is
//! counted, those whose digests begin with some zeros, and the sum is multiplied: it takes a few
//! megabytes however much there is. Large blobs are few, and weigh much; they have a sample of
//! their own.

use std::collections::{BTreeMap, HashMap};

use indexmap::IndexMap;

use super::rules::{Kept, RuleSet, Rules};
use crate::{
    Digest,
    blob::SMALL_BLOB_BYTES,
    state::{
        refs::manifest::ArtifactParts,
        retention::{MAX_USAGE_ROWS, Usage, UsageRow},
    },
};

/// Most blobs in a sample.
const SAMPLED: usize = 128 << 10;

const DAY: u64 = 86_400;
/// Days from which the growth is taken.
const WEEK: u64 = 7;
/// Longest forecast: ten years.
const DAYS: usize = 3_650;

/// Name of the row with the instances that have no row of their own.
const OTHERS: &str = "others";

/// See the [module](self).
#[derive(Default)]
pub struct Survey {
    small: Sample,
    large: Sample,
    rule_refs: HashMap<usize, u64>,
    /// Refs of each instance. The place of its name is its number.
    instances: IndexMap<String, u64>,
    now: u64,
}

/// A ref, as the survey counts it.
#[derive(Clone, Copy, Debug)]
pub struct Counting<'a> {
    pub instance: &'a str,
    pub kept: Kept,
    /// Unix second.
    pub pushed_at: u64,
}

#[derive(Default)]
struct Sample {
    /// Digests that are counted begin with so many zeros.
    zeros: u32,
    blobs: HashMap<u64, Counted>,
}

/// A blob, and the sets that it is in.
#[derive(Clone, Copy)]
struct Counted {
    size: u64,
    rules: RuleSet,
    parts: ArtifactParts,
    instances: u64,
    /// Unix seconds of the first push of a ref that is kept, and of the last end of one.
    since: u64,
    until: u64,
}

impl Survey {
    /// An empty survey at a Unix second.
    #[must_use]
    pub fn at(now: u64) -> Self {
        Self {
            now,
            ..Self::default()
        }
    }

    /// Counts a ref and the blobs that it needs.
    pub fn add(
        &mut self,
        counting: &Counting<'_>,
        closure: impl IntoIterator<Item = (Digest, ArtifactParts)>,
    ) {
        let Counting {
            instance,
            kept,
            pushed_at,
        } = *counting;
        let is_kept = !kept.by.is_empty();
        let rules = if is_kept { kept.by } else { RuleSet::NONE };
        for rule in rules.iter() {
            *self.rule_refs.entry(rule).or_default() += 1;
        }
        let has_room = self.instances.len() + 1 < MAX_USAGE_ROWS;
        let name = match has_room || self.instances.contains_key(instance) {
            true => instance,
            false => OTHERS,
        };
        let entry = self.instances.entry(name.to_owned());
        let instances = 1 << entry.index();
        *entry.or_default() += 1;
        for (digest, parts) in closure {
            let sample = match digest.size <= SMALL_BLOB_BYTES {
                true => &mut self.small,
                false => &mut self.large,
            };
            sample.add(
                digest,
                Counted {
                    size: digest.size,
                    rules,
                    parts,
                    instances,
                    since: if is_kept { pushed_at } else { u64::MAX },
                    until: if is_kept { kept.until } else { 0 },
                },
            );
        }
    }

    /// The sums, at a Unix second.
    #[must_use]
    pub fn usage(&self, rules: &Rules, at: u64) -> Usage {
        let row = |name: &str, refs: u64, is_in: &dyn Fn(&Counted) -> bool| UsageRow {
            name: name.into(),
            refs,
            bytes: self.small.bytes(is_in) + self.large.bytes(is_in),
        };
        // A rule that keeps nothing has a row too: it may be misspelt.
        let mut by_rule: BTreeMap<_, _> = (0..rules.rules.len()).map(|rule| (rule, 0)).collect();
        by_rule.extend(self.rule_refs.iter().map(|(rule, refs)| (*rule, *refs)));
        let by_rule = by_rule.iter().map(|(rule, refs)| {
            // What no rule keeps is what would go.
            let is_in = |blob: &Counted| match blob.rules == RuleSet::NONE {
                true => *rule == RuleSet::NONE_INDEX,
                false => *rule != RuleSet::NONE_INDEX && blob.rules.has(*rule),
            };
            row(rules.name(*rule), *refs, &is_in)
        });
        let instances = self.instances.iter().enumerate();
        let instances = instances.map(|(number, (name, refs))| {
            row(name, *refs, &|blob| blob.instances & (1 << number) != 0)
        });
        let parts = ArtifactParts::all().iter().map(|part| {
            let name: String = part.names().collect();
            row(&name, 0, &|blob| blob.parts.intersects(part))
        });
        Usage {
            at,
            rules: by_rule.take(MAX_USAGE_ROWS).collect(),
            instances: instances.collect(),
            parts: parts.filter(|row| row.bytes > 0).collect(),
        }
    }

    /// Bytes of the refs that are kept.
    #[must_use]
    pub fn kept_bytes(&self) -> u64 {
        self.small.bytes(&Counted::is_kept) + self.large.bytes(&Counted::is_kept)
    }

    /// Days after which the refs that are kept fill this capacity, if as much is pushed as in
    /// the last week; none if that is more than ten years.
    #[must_use]
    pub fn days_until_full(&self, capacity: u64) -> Option<u32> {
        let mut ends = vec![0_u64; DAYS + 1];
        let mut begins = vec![0_u64; DAYS + 1];
        let samples = [&self.small, &self.large];
        for (blob, weight) in samples.iter().flat_map(|sample| sample.weighted()) {
            if !blob.is_kept() {
                continue;
            }
            ends[days(blob.until.saturating_sub(self.now))] += weight;
            // New ones like it come, and each stays as long as this one.
            if self.now.saturating_sub(blob.since) < WEEK * DAY {
                begins[days(blob.until.saturating_sub(blob.since))] += weight / WEEK;
            }
        }
        let mut bytes: u64 = ends.iter().sum();
        // Bytes that a day brings and that have not gone again by then.
        let mut growth: u64 = begins.iter().sum();
        for day in 0..DAYS {
            if bytes > capacity {
                return Some(day as u32);
            }
            bytes = (bytes + growth).saturating_sub(ends[day]);
            growth -= begins[day];
        }
        None
    }
}

impl Counted {
    fn is_kept(&self) -> bool {
        self.until > 0
    }
}

/// The day, from 0 on, in which so much time ends; at most [`DAYS`].
fn days(seconds: u64) -> usize {
    let day = seconds.saturating_sub(1) / DAY;
    usize::try_from(day).map_or(DAYS, |day| day.min(DAYS))
}

impl Sample {
    /// The blobs, each with the bytes that it stands for.
    fn weighted(&self) -> impl Iterator<Item = (&Counted, u64)> {
        let blobs = self.blobs.values();
        blobs.map(|blob| (blob, blob.size << self.zeros))
    }

    fn add(&mut self, digest: Digest, counted: Counted) {
        let key = key_of(&digest);
        if key.leading_zeros() < self.zeros {
            return;
        }
        let known = self.blobs.entry(key).or_insert(counted);
        known.since = known.since.min(counted.since);
        known.until = known.until.max(counted.until);
        known.rules.add(counted.rules);
        known.parts |= counted.parts;
        known.instances |= counted.instances;
        while self.blobs.len() > SAMPLED {
            self.zeros += 1;
            let zeros = self.zeros;
            self.blobs.retain(|key, _| key.leading_zeros() >= zeros);
        }
    }

    fn bytes(&self, is_in: &dyn Fn(&Counted) -> bool) -> u64 {
        let counted = self.weighted().filter(|(blob, _)| is_in(blob));
        counted.map(|(_, weight)| weight).sum()
    }
}

/// Eight bytes of the hash that are not those of its slot, by which a node has many or none.
pub(super) fn key_of(digest: &Digest) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&digest.hash[16..24]);
    u64::from_be_bytes(bytes) ^ u64::from(digest.space.namespace)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn closure(numbers: std::ops::Range<u32>) -> Vec<(Digest, ArtifactParts)> {
        let digest = |number: u32| Digest {
            size: 1_000,
            ..Digest::of(&number.to_le_bytes())
        };
        let parts = ArtifactParts::FILES;
        numbers.map(|number| (digest(number), parts)).collect()
    }

    fn kept(by: RuleSet, until: u64) -> Kept {
        let parts = ArtifactParts::all();
        Kept { by, parts, until }
    }

    #[test]
    fn a_shared_blob_counts_once_in_each_row() {
        let rules = Rules::parse("[[rule]]\nname = \"all\"\nkeep = \"1d\"").unwrap();
        let mut survey = Survey::default();
        for (instance, by, blobs) in [
            ("a", RuleSet::of(0), 0..10),
            ("b", RuleSet::default(), 5..20),
        ] {
            let counting = Counting {
                instance,
                kept: kept(by, 1),
                pushed_at: 0,
            };
            survey.add(&counting, closure(blobs));
        }
        let usage = survey.usage(&rules, 7);
        let rows = |rows: &[UsageRow]| {
            let rows = rows.iter();
            rows.map(|row| (row.name.clone(), row.refs, row.bytes / 1_000))
                .collect::<Vec<_>>()
        };
        let row = |name: &str, refs, bytes| (name.to_owned(), refs, bytes);
        assert_eq!(
            rows(&usage.rules),
            [row("all", 1, 10), row("no rule", 1, 10)]
        );
        assert_eq!(rows(&usage.instances), [row("a", 1, 10), row("b", 1, 15)]);
        assert_eq!(rows(&usage.parts), [row("files", 0, 20)]);
        assert_eq!(survey.kept_bytes(), 10_000);
    }

    #[test]
    fn a_rule_that_keeps_nothing_has_a_row() {
        let rules = Rules::parse("[[rule]]\nname = \"typo\"\nkeep = \"1d\"").unwrap();
        let expected = UsageRow {
            name: "typo".into(),
            ..UsageRow::default()
        };
        assert_eq!(Survey::default().usage(&rules, 7).rules, [expected]);
    }

    #[test]
    fn many_blobs_are_estimated_in_little_memory() {
        let mut survey = Survey::default();
        for first in (0..1_000_000).step_by(10_000) {
            let counting = Counting {
                instance: &first.to_string(),
                kept: kept(RuleSet::of(0), 1),
                pushed_at: 0,
            };
            survey.add(&counting, closure(first..first + 20_000));
        }
        assert!(survey.small.blobs.len() <= SAMPLED);
        let (found, expected) = (survey.kept_bytes() as f64, 1_010_000_000.0);
        assert!((found / expected - 1.0).abs() < 0.02, "{found}");
        let usage = survey.usage(&Rules::default(), 0);
        assert_eq!(usage.instances.len(), MAX_USAGE_ROWS);
        assert_eq!(usage.instances[MAX_USAGE_ROWS - 1].refs, 100 - 63);
    }

    /// Each day brings ten blobs, which are kept for 30 days or for ever.
    #[test]
    fn the_forecast_knows_that_what_comes_goes_again() {
        const NOW: u64 = 1_000 * DAY;
        for (keep, capacity, expected) in [
            (30, 300_000, None),
            (30, 299_000, Some(0)),
            (3_000, 310_000, Some(1)),
            (3_000, 1_300_000, Some(100)),
        ] {
            let mut survey = Survey::at(NOW);
            for day in 0..30 {
                let pushed_at = NOW - day * DAY;
                let counting = Counting {
                    instance: "",
                    kept: kept(RuleSet::of(0), pushed_at + keep * DAY),
                    pushed_at,
                };
                let first = 10 * day as u32;
                survey.add(&counting, closure(first..first + 10));
            }
            let days = survey.days_until_full(capacity);
            let near = |days: u32| expected.is_some_and(|it: u32| days.abs_diff(it) <= 1);
            assert!(
                days.map_or(expected.is_none(), near),
                "{days:?}, {keep} days"
            );
        }
    }
}
