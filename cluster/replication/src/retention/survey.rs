//! Survey: the refs and bytes that each rule, instance and part of artifacts has. Pure.
//!
//! Refs share blobs, so bytes can only be added up by digest. Of many blobs a sample is
//! counted, those whose digests begin with some zeros, and the sum is multiplied: it takes a few
//! megabytes however much there is. Large blobs are few, and weigh much; they have a sample of
//! their own.
//!
//! *Logical* bytes count each blob once. *Deduplicated* bytes count each chunk once, in place of
//! the blobs that are stored as chunks; chunks have a third sample. Both are uncompressed.

use std::collections::{BTreeMap, HashMap};

use indexmap::IndexMap;
use weir_core::{Digest, blob::SMALL_BLOB_BYTES, types::census::Census};
use weir_state::{
    refs::manifest::ArtifactParts,
    retention::{MAX_USAGE_ROWS, Usage, UsageRow},
};

use super::rules::{Kept, RuleSet, Rules};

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
    chunks: Sample,
    /// Large blobs since the last [`Self::take_large`].
    new_large: BTreeMap<Digest, Counted>,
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
pub(super) struct Counted {
    size: u64,
    /// `true` if its chunks are counted, too.
    is_chunked: bool,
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
            let counted = Counted {
                size: digest.size,
                is_chunked: false,
                rules,
                parts,
                instances,
                since: if is_kept { pushed_at } else { u64::MAX },
                until: if is_kept { kept.until } else { 0 },
            };
            if digest.size <= SMALL_BLOB_BYTES {
                self.small.add(digest, counted);
            } else {
                self.large.add(digest, counted);
                let known = self.new_large.entry(digest).or_insert(counted);
                known.merge(&counted);
            }
        }
    }

    /// Takes the blobs that were added since the last call and may be stored as chunks. They count
    /// as stored whole unless they are passed to [`Self::add_chunks`].
    pub(super) fn take_large(&mut self) -> BTreeMap<Digest, Counted> {
        std::mem::take(&mut self.new_large)
    }

    /// Counts the chunks of a blob from [`Self::take_large`].
    pub(super) fn add_chunks(
        &mut self,
        blob: &Digest,
        counted: Counted,
        chunks: impl IntoIterator<Item = Digest>,
    ) {
        if let Some(sampled) = self.large.blobs.get_mut(&key_of(blob)) {
            sampled.is_chunked = true;
        }
        for chunk in chunks {
            let size = chunk.size;
            self.chunks.add(chunk, Counted { size, ..counted });
        }
    }

    /// The sums of logical bytes, at a Unix second.
    #[must_use]
    pub fn usage(&self, rules: &Rules, at: u64) -> Usage {
        let row = |name: &str, refs: u64, is_in: &dyn Fn(&Counted) -> bool| UsageRow {
            name: name.into(),
            refs,
            bytes: sum(self.logical(), is_in),
        };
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
            rules: self.rule_rows(rules, |is_in| sum(self.logical(), is_in)),
            instances: instances.collect(),
            parts: parts.filter(|row| row.bytes > 0).collect(),
        }
    }

    /// The rows of [`Usage::rules`], with deduplicated bytes.
    #[must_use]
    pub fn deduplicated_rules(&self, rules: &Rules) -> Vec<UsageRow> {
        self.rule_rows(rules, |is_in| sum(self.deduplicated(), is_in))
    }

    /// The totals of all refs.
    #[must_use]
    pub fn census(&self) -> Census {
        Census {
            at: self.now,
            logical_bytes: sum(self.logical(), &|_| true),
            deduplicated_bytes: sum(self.deduplicated(), &|_| true),
            kept_deduplicated_bytes: sum(self.deduplicated(), &Counted::is_kept),
        }
    }

    /// Logical bytes of the refs that are kept.
    #[must_use]
    pub fn kept_bytes(&self) -> u64 {
        sum(self.logical(), &Counted::is_kept)
    }

    /// Days after which the deduplicated bytes of the refs that are kept exceed this capacity, if
    /// as much is pushed as in the last week; none if that is more than ten years.
    #[must_use]
    pub fn days_until_full(&self, capacity: u64) -> Option<u32> {
        let mut ends = vec![0_u64; DAYS + 1];
        let mut begins = vec![0_u64; DAYS + 1];
        for (blob, weight) in self.deduplicated() {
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

    fn logical(&self) -> impl Iterator<Item = (&Counted, u64)> {
        self.small.weighted().chain(self.large.weighted())
    }

    fn deduplicated(&self) -> impl Iterator<Item = (&Counted, u64)> {
        let whole = self.logical().filter(|(blob, _)| !blob.is_chunked);
        whole.chain(self.chunks.weighted())
    }

    fn rule_rows(
        &self,
        rules: &Rules,
        bytes: impl Fn(&dyn Fn(&Counted) -> bool) -> u64,
    ) -> Vec<UsageRow> {
        // A rule that keeps nothing has a row too: it may be misspelt.
        let mut by_rule: BTreeMap<_, _> = (0..rules.rules.len()).map(|rule| (rule, 0)).collect();
        by_rule.extend(self.rule_refs.iter().map(|(rule, refs)| (*rule, *refs)));
        let rows = by_rule.into_iter().map(|(rule, refs)| {
            // What no rule keeps is what would go.
            let is_in = |blob: &Counted| match blob.rules == RuleSet::NONE {
                true => rule == RuleSet::NONE_INDEX,
                false => rule != RuleSet::NONE_INDEX && blob.rules.has(rule),
            };
            UsageRow {
                name: rules.name(rule).into(),
                refs,
                bytes: bytes(&is_in),
            }
        });
        rows.take(MAX_USAGE_ROWS).collect()
    }
}

/// The bytes that the blobs of a set stand for.
fn sum<'a>(
    weighted: impl Iterator<Item = (&'a Counted, u64)>,
    is_in: &dyn Fn(&Counted) -> bool,
) -> u64 {
    let counted = weighted.filter(|(blob, _)| is_in(blob));
    counted.map(|(_, weight)| weight).sum()
}

impl Counted {
    /// Adds the sets of another ref to the same blob.
    fn merge(&mut self, other: &Self) {
        self.since = self.since.min(other.since);
        self.until = self.until.max(other.until);
        self.rules.add(other.rules);
        self.parts |= other.parts;
        self.instances |= other.instances;
    }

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
        self.blobs.entry(key).or_insert(counted).merge(&counted);
        while self.blobs.len() > SAMPLED {
            self.zeros += 1;
            let zeros = self.zeros;
            self.blobs.retain(|key, _| key.leading_zeros() >= zeros);
        }
    }
}

/// Eight bytes of the hash that are not those of its slot, by which a node has many or none.
#[must_use]
pub fn key_of(digest: &Digest) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&digest.hash[16..24]);
    u64::from_be_bytes(bytes) ^ u64::from(digest.space.namespace)
}

#[cfg(test)]
mod tests;
