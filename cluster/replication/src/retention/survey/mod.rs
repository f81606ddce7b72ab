//! The survey, a pure count of the refs and bytes for each rule, instance and artifact part.
//!
//! Refs share blobs, so bytes must be summed by digest. With many blobs, only those whose hash key
//! starts with a certain number of zero bits are counted, and the sum is scaled up. That takes a
//! few megabytes regardless of the amount of data. Large blobs are rare but weigh heavily, so they
//! have a separate sample.
//!
//! *Logical* bytes count each blob once. *Deduplicated* bytes count each chunk once, in place of
//! the blobs that are stored as chunks; chunks have a third sample. Both are uncompressed.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use indexmap::IndexMap;
use weir_core::{Digest, blob::SMALL_BLOB_BYTES, types::census::Census};
use weir_metadata::{
    refs::manifest::ArtifactParts,
    retention::{MAX_USAGE_ROWS, Usage, UsageRow},
};

use super::rules::{Kept, RuleSet, Rules};

/// Maximum number of blobs in one sample.
const MAX_SAMPLE_SIZE: usize = 128 << 10;

const DAY: u64 = 86_400;
/// Archived closures are counted anew once more than 1/`MAX_STALE` of them have changed or left.
const MAX_STALE: usize = 64;

/// Number of recent days from which the growth rate is computed.
const WEEK: u64 = 7;
/// Maximum range of the forecast, in days (ten years).
const DAYS: usize = 3_650;

/// Name of the row that combines the instances without a row of their own.
const OTHERS: &str = "others";

/// Accumulates the usage statistics of refs. See the [module](self).
#[derive(Default)]
pub struct Survey {
    small: Sample,
    large: Sample,
    chunks: Sample,
    /// The large blobs added since the last [`Self::take_large`].
    new_large: BTreeMap<Digest, Counted>,
    rule_refs: HashMap<usize, u64>,
    /// Number of refs in each instance. An instance's position in this map is its bit number.
    instances: IndexMap<String, u64>,
    now: u64,
    archived: ArchivedClosures,
}

/// The part of a survey that the next one can reuse. Archived closures are most of an old cluster,
/// and a pass reads their manifests only to count them.
#[derive(Default)]
struct ArchivedClosures {
    small: Sample,
    large: Sample,
    /// The IDs of the counted closures, each with `true` if this survey has seen it.
    ids: HashMap<u64, bool>,
}

/// Maps an instance to the name of its row, which is a prefix of its own name. The access rules
/// decide which instances share a row, and this crate cannot read those.
#[derive(Clone, Default)]
pub struct ListedName(Option<Arc<NameFunction>>);

type NameFunction = dyn Fn(&str) -> &str + Send + Sync;

impl ListedName {
    pub fn new(function: impl Fn(&str) -> &str + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(function)))
    }

    pub(super) fn of<'a>(&self, instance: &'a str) -> &'a str {
        self.0
            .as_ref()
            .map_or(instance, |function| function(instance))
    }
}

/// The properties of a ref that the survey needs in order to count it.
#[derive(Clone, Copy, Debug)]
pub struct Counting<'a> {
    pub instance: &'a str,
    pub kept: Kept,
    /// The Unix time at which the ref was pushed.
    pub pushed_at: u64,
}

#[derive(Clone, Default)]
struct Sample {
    /// Number of leading zero bits that a blob's key needs in order to be sampled.
    zeros: u32,
    blobs: HashMap<u64, Counted>,
}

/// A sampled blob, with the rules, artifact parts and instances that it belongs to.
#[derive(Clone, Copy)]
pub(super) struct Counted {
    size: u64,
    /// `true` if the blob is stored as chunks, which are counted separately.
    is_chunked: bool,
    rules: RuleSet,
    parts: ArtifactParts,
    instances: u64,
    /// Unix time of the earliest push of a retained ref that needs the blob. `until` is the latest
    /// expiry of such a ref.
    since: u64,
    until: u64,
}

impl Survey {
    /// Creates an empty survey as of the Unix time `now`.
    #[must_use]
    pub fn at(now: u64) -> Self {
        Self {
            now,
            ..Self::default()
        }
    }

    /// Returns the start of the next survey, with the blobs of the archived closures counted.
    pub(super) fn into_next(self) -> Self {
        let Self {
            mut archived,
            mut instances,
            ..
        } = self;
        let stale = archived.ids.values().filter(|is_seen| !**is_seen).count();
        if archived.ids.is_empty() || stale * MAX_STALE > archived.ids.len() {
            return Self::default();
        }
        archived
            .ids
            .values_mut()
            .for_each(|is_seen| *is_seen = false);
        instances.values_mut().for_each(|refs| *refs = 0);
        Self {
            archived,
            instances,
            ..Self::default()
        }
    }

    /// Continues the result of [`Self::into_next`] at the Unix time `now`.
    pub(super) fn resumed_at(self, now: u64) -> Self {
        Self {
            small: self.archived.small.clone(),
            large: self.archived.large.clone(),
            now,
            ..self
        }
    }

    /// Returns `true` if the blobs of the archived closure with this ID are already counted.
    pub(super) fn has_counted(&self, id: u64) -> bool {
        self.archived.ids.contains_key(&id)
    }

    /// Counts a ref and the blobs that it needs.
    pub fn add(
        &mut self,
        counting: &Counting<'_>,
        closure: impl IntoIterator<Item = (Digest, ArtifactParts)>,
    ) {
        self.add_with_id(counting, closure, None);
    }

    /// Like [`Self::add`]. A closure with an ID is archived, and is remembered for the next survey.
    pub(super) fn add_with_id(
        &mut self,
        counting: &Counting<'_>,
        closure: impl IntoIterator<Item = (Digest, ArtifactParts)>,
        id: Option<u64>,
    ) {
        let is_remembered = id.is_some_and(|id| self.archived.ids.insert(id, true).is_none());
        let Counting {
            instance,
            kept,
            pushed_at,
        } = *counting;
        let is_retained = !kept.by.is_empty();
        let rules = if is_retained { kept.by } else { RuleSet::NONE };
        for rule in rules.iter() {
            *self.rule_refs.entry(rule).or_default() += 1;
        }
        let has_space = self.instances.len() + 1 < MAX_USAGE_ROWS;
        let name = if has_space || self.instances.contains_key(instance) {
            instance
        } else {
            OTHERS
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
                since: if is_retained { pushed_at } else { u64::MAX },
                until: if is_retained { kept.until } else { 0 },
            };
            if is_remembered && digest.size <= SMALL_BLOB_BYTES {
                self.archived.small.add(digest, counted);
            } else if is_remembered {
                self.archived.large.add(digest, counted);
            }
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

    /// Counts the chunks of a blob that [`Self::take_large`] returned.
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

    /// Returns the ref counts and logical bytes by rule, instance and part, stamped with the Unix
    /// time `at`.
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
            instances: instances.filter(|row| row.refs > 0).collect(),
            parts: parts.filter(|row| row.bytes > 0).collect(),
        }
    }

    /// Returns the same rows as [`Usage::rules`], but with deduplicated bytes.
    #[must_use]
    pub fn deduplicated_rules(&self, rules: &Rules) -> Vec<UsageRow> {
        self.rule_rows(rules, |is_in| sum(self.deduplicated(), is_in))
    }

    /// Returns the byte totals over all refs.
    #[must_use]
    pub fn census(&self) -> Census {
        Census {
            at: self.now,
            logical_bytes: sum(self.logical(), &|_| true),
            deduplicated_bytes: sum(self.deduplicated(), &|_| true),
            kept_deduplicated_bytes: sum(self.deduplicated(), &Counted::is_retained),
        }
    }

    /// Returns the logical bytes of the retained refs.
    #[must_use]
    pub fn kept_bytes(&self) -> u64 {
        sum(self.logical(), &Counted::is_retained)
    }

    /// Forecasts the number of days until the deduplicated bytes of the retained refs exceed
    /// `capacity`, if pushes continue at last week's rate. Returns `None` if that is more than ten
    /// years.
    #[must_use]
    pub fn days_until_full(&self, capacity: u64) -> Option<u32> {
        let mut ends = vec![0_u64; DAYS + 1];
        let mut begins = vec![0_u64; DAYS + 1];
        for (blob, weight) in self.deduplicated() {
            if !blob.is_retained() {
                continue;
            }
            ends[days(blob.until.saturating_sub(self.now))] += weight;
            // Assume that similar blobs keep arriving, and that each is retained as long as this
            // one.
            if self.now.saturating_sub(blob.since) < WEEK * DAY {
                begins[days(blob.until.saturating_sub(blob.since))] += weight / WEEK;
            }
        }
        let mut bytes: u64 = ends.iter().sum();
        // The bytes added per day that have not expired again by the current day of the forecast.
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
        // A rule that retains nothing gets a row too, because it may be misspelt.
        let mut by_rule: BTreeMap<_, _> = (0..rules.rules.len()).map(|rule| (rule, 0)).collect();
        by_rule.extend(self.rule_refs.iter().map(|(rule, refs)| (*rule, *refs)));
        let rows = by_rule.into_iter().map(|(rule, refs)| {
            // The "no rule" row only counts blobs that nothing retains, which are the evictable
            // ones.
            let is_in = |blob: &Counted| {
                if blob.rules == RuleSet::NONE {
                    rule == RuleSet::NONE_INDEX
                } else {
                    rule != RuleSet::NONE_INDEX && blob.rules.has(rule)
                }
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

/// Returns the estimated total size of the sampled blobs that satisfy `is_in`.
fn sum<'a>(
    weighted: impl Iterator<Item = (&'a Counted, u64)>,
    is_in: &dyn Fn(&Counted) -> bool,
) -> u64 {
    let counted = weighted.filter(|(blob, _)| is_in(blob));
    counted.map(|(_, weight)| weight).sum()
}

impl Counted {
    /// Merges in the rules, parts, instances and times of another ref to the same blob.
    fn merge(&mut self, other: &Self) {
        self.since = self.since.min(other.since);
        self.until = self.until.max(other.until);
        self.rules.add(other.rules);
        self.parts |= other.parts;
        self.instances |= other.instances;
    }

    fn is_retained(&self) -> bool {
        self.until > 0
    }
}

/// Returns the zero-based day on which a period of `seconds` ends, capped at [`DAYS`].
fn days(seconds: u64) -> usize {
    let day = seconds.saturating_sub(1) / DAY;
    usize::try_from(day).map_or(DAYS, |day| day.min(DAYS))
}

impl Sample {
    /// Iterates over the sampled blobs, each with the number of bytes that it represents.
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
        while self.blobs.len() > MAX_SAMPLE_SIZE {
            self.zeros += 1;
            let zeros = self.zeros;
            self.blobs.retain(|key, _| key.leading_zeros() >= zeros);
        }
    }
}

/// Returns a blob's sampling key. It uses eight hash bytes that do not determine the slot, because
/// a node holds either many or none of a slot's blobs.
#[must_use]
pub fn key_of(digest: &Digest) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&digest.hash[16..24]);
    u64::from_be_bytes(bytes) ^ u64::from(digest.space.namespace)
}

#[cfg(test)]
mod tests;
