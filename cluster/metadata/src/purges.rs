//! Purges of action results, stored as agreed filters that readers apply.
//!
//! A node that was down may still hold a purged result, and a store that is rebuilt from its files
//! recovers results that it had dropped. Copies are therefore not deleted. Instead the purge stays
//! in force, and matching results are treated as misses. Each result records the latest purge that
//! its writer knew of, and only later purges apply to it, so no clock is involved.

use std::fmt;

use serde::{Deserialize, Serialize};
use weir_core::types::digest::hex;

use super::{identity::IdentityPattern, refs::is_within};

/// Maximum number of active purges of action results.
pub(crate) const MAX_PURGES: usize = 1_000;

/// The age from which purges are merged when the list is full.
const MERGE_AFTER_SECONDS: u64 = 90 * 86_400;

/// Maximum number of actions that one purge can name.
pub const MAX_PURGED_ACTIONS: usize = 100;

/// Maximum length of an instance name or identity in a purge, in bytes.
const MAX_NAME_BYTES: usize = 1_024;

/// The active purges of action results, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Purges(Vec<Purge>);

/// A purge of the action results that match a filter.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Purge {
    /// The purge's number. Later purges have higher numbers.
    #[serde(rename = "r")]
    pub revision: u64,
    #[serde(rename = "f")]
    pub results: ResultFilter,
}

/// A filter for action results. A field that is unset or empty matches everything.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResultFilter {
    /// Matches results of this instance and the instances below it.
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// A pattern for the writer's identity, as returned by [`IdentityPattern::canonical`].
    #[serde(rename = "b", default, skip_serializing_if = "String::is_empty")]
    pub written_by: String,
    /// `since` and `until` are inclusive bounds on the write time, in Unix seconds of cluster
    /// time.
    #[serde(rename = "s", default, skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
    /// Hashes of the actions to match, sorted.
    #[serde(rename = "a", default, skip_serializing_if = "Vec::is_empty")]
    pub actions: Vec<ActionHash>,
}

/// Hash of an action.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ActionHash(#[serde(with = "serde_bytes")] pub [u8; 32]);

impl fmt::Display for ActionHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

/// The fields of a stored result that a purge filter compares.
#[derive(Clone, Copy, Debug)]
pub struct WrittenResult<'a> {
    pub instance: &'a str,
    pub action: ActionHash,
    /// Time of the write, in Unix seconds.
    pub written_at: u64,
    pub written_by: &'a str,
}

impl Purges {
    /// Returns the number of the newest purge, or 0 if there is none. Writers record this number in
    /// each result.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.0.last().map_or(0, |purge| purge.revision)
    }

    /// Returns `true` if a purge newer than `known`, the last one that the result's writer knew of,
    /// matches the result.
    #[must_use]
    pub fn cover(&self, result: WrittenResult<'_>, known: u64) -> bool {
        let unknown = self.0.iter().rev();
        let mut unknown = unknown.take_while(|purge| purge.revision > known);
        unknown.any(|purge| purge.results.fits(result))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// If the list is full, merges its two oldest purges into one of all results that were written
    /// before them, provided that they are old at the Unix time `second`.
    pub(crate) fn free_entry(&mut self, second: u64) {
        let oldest_kept = second
            .saturating_sub(MERGE_AFTER_SECONDS)
            .saturating_mul(1 << 20);
        if self.0.len() >= MAX_PURGES && self.0[1].revision < oldest_kept {
            self.0.remove(0);
            self.0[0].results = ResultFilter::default();
        }
    }

    /// Adds a purge whose number is derived from a Unix time. A log index would not work: it
    /// restarts in a cluster that reuses the blobs of a lost one, whose results would then appear
    /// to be newer than the purge.
    pub(crate) fn add_at(&mut self, second: u64, results: ResultFilter) -> Result<(), String> {
        self.add(second.saturating_mul(1 << 20), results)
    }

    /// Adds a purge, replacing any existing purges that it subsumes.
    pub fn add(&mut self, revision: u64, mut results: ResultFilter) -> Result<(), String> {
        results.actions.sort_unstable();
        results.actions.dedup();
        let instance = results.instance.as_deref().unwrap_or_default();
        if instance.len().max(results.written_by.len()) > MAX_NAME_BYTES {
            return Err(format!("a name is longer than {MAX_NAME_BYTES} bytes"));
        }
        if results.actions.len() > MAX_PURGED_ACTIONS {
            return Err(format!(
                "more than {MAX_PURGED_ACTIONS} actions; remove them in several steps"
            ));
        }
        let is_left = |purge: &&Purge| !results.includes(&purge.results);
        let left = self.0.iter().filter(is_left);
        if left.clone().count() >= MAX_PURGES {
            return Err(format!(
                "{MAX_PURGES} removals are active, which is the limit; a broader one, such as \
                 everything of an instance, replaces those that it includes"
            ));
        }
        let mut left: Vec<_> = left.cloned().collect();
        let revision = revision.max(self.newest().saturating_add(1));
        left.push(Purge { revision, results });
        self.0 = left;
        Ok(())
    }
}

impl ResultFilter {
    /// Returns `true` if the filter matches `result`.
    #[must_use]
    pub fn fits(&self, result: WrittenResult<'_>) -> bool {
        let instance = self.instance.as_deref();
        let since = self.since.unwrap_or(0);
        let until = self.until.unwrap_or(u64::MAX);
        instance.is_none_or(|prefix| is_within(result.instance, prefix))
            && (since..=until).contains(&result.written_at)
            && (self.written_by.is_empty()
                || IdentityPattern::from_canonical(self.written_by.clone())
                    .matches(result.written_by))
            && (self.actions.is_empty() || self.actions.binary_search(&result.action).is_ok())
    }

    /// Returns `true` if this filter matches every result that `other` matches. The test is
    /// conservative and may miss some such cases.
    fn includes(&self, other: &Self) -> bool {
        let holds_instance = match (&self.instance, &other.instance) {
            (None, _) => true,
            (Some(prefix), Some(other)) => is_within(other, prefix),
            (Some(_), None) => false,
        };
        let is_in = |action| self.actions.binary_search(action).is_ok();
        holds_instance
            && (self.written_by.is_empty() || self.written_by == other.written_by)
            && self.since.unwrap_or(0) <= other.since.unwrap_or(0)
            && self.until.unwrap_or(u64::MAX) >= other.until.unwrap_or(u64::MAX)
            && (self.actions.is_empty()
                || !other.actions.is_empty() && other.actions.iter().all(is_in))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NAMES: [&str; 4] = ["", "a", "a/b", "b"];

    fn filters() -> impl Strategy<Value = ResultFilter> {
        let second = || proptest::option::of(0..4_u64);
        let action = (0..3_u8).prop_map(|number| ActionHash([number; 32]));
        (
            proptest::option::of(proptest::sample::select(&NAMES[..])),
            proptest::sample::select(&["", "*", "a", "b*"][..]),
            second(),
            second(),
            proptest::collection::btree_set(action, 0..3),
        )
            .prop_map(|(instance, by, since, until, actions)| ResultFilter {
                instance: instance.map(str::to_owned),
                written_by: by.to_owned(),
                since,
                until,
                actions: actions.into_iter().collect(),
            })
    }

    fn results() -> impl Strategy<Value = WrittenResult<'static>> {
        let name = || proptest::sample::select(&NAMES[..]);
        (name(), name(), 0..5_u64, 0..3_u8).prop_map(|(instance, written_by, at, action)| {
            WrittenResult {
                instance,
                action: ActionHash([action; 32]),
                written_at: at,
                written_by,
            }
        })
    }

    proptest! {
        /// Replacing subsumed purges loses no coverage, and a purge does not cover results whose
        /// writer already knew of it.
        #[test]
        fn a_result_is_covered_by_each_later_removal_that_fits(
            filters in proptest::collection::vec(filters(), 0..8),
            result in results(),
            known in 0..9_u64,
        ) {
            let mut purges = Purges::default();
            for (revision, filter) in (1..).zip(&filters) {
                purges.add(revision, filter.clone()).unwrap();
                prop_assert_eq!(purges.newest(), revision);
            }
            let later = filters.iter().skip(known as usize);
            let is_covered = later.into_iter().any(|filter| filter.fits(result));
            prop_assert_eq!(purges.cover(result, known), is_covered);
        }
    }

    #[test]
    fn removals_are_limited_and_a_wide_one_takes_the_place_of_many() {
        let mut purges = Purges::default();
        let of = |number: u64| ResultFilter {
            since: Some(number),
            until: Some(number),
            ..ResultFilter::default()
        };
        for number in 0..MAX_PURGES as u64 {
            purges.add(number + 1, of(number)).unwrap();
        }
        let rejected = purges.add(5_000, of(5_000)).unwrap_err();
        assert!(
            rejected.contains("replaces those that it includes"),
            "{rejected}"
        );
        purges.add(5_001, ResultFilter::default()).unwrap();
        assert_eq!(purges.0.len(), 1);
        let many = (0..=MAX_PURGED_ACTIONS as u8).map(|number| ActionHash([number; 32]));
        let many = ResultFilter {
            actions: many.collect(),
            ..ResultFilter::default()
        };
        assert!(purges.add(5_002, many).is_err());
    }

    #[test]
    fn daily_purges_never_fill_the_list_and_none_is_forgotten() {
        let mut purges = Purges::default();
        let mut known = Vec::new();
        for day in 1..=1_200 {
            known.push(purges.newest());
            let results = ResultFilter {
                written_by: format!("token:{day}"),
                ..ResultFilter::default()
            };
            purges.free_entry(day * 86_400);
            purges.add_at(day * 86_400, results).unwrap();
        }
        let of = |written_by| WrittenResult {
            instance: "",
            action: ActionHash([0; 32]),
            written_at: 0,
            written_by,
        };
        assert!(purges.cover(of("token:1"), known[0]));
        assert!(!purges.cover(of("token:other"), known[300]));
    }
}
