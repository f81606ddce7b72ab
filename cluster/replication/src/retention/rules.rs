//! Retention rules: which refs the cluster keeps, and which parts of them. Pure.
//!
//! A ref is kept while any rule keeps it, or a pin. So no order of rules matters, and one more
//! rule never lets anything go. What none keeps lives for as long as it is used.

use weir_core::types::glob::Glob;
use weir_state::{
    Ref, RefFlags, RefKey,
    push::Protection,
    refs::{artifact_name::ArtifactName, is_within, manifest::ArtifactParts},
};

use super::document::{DocumentError, Remarks};

/// Most rules: a set of them is a number of 64 bits, with two more members.
pub const MAX_RULES: usize = 62;

/// Name of the row of what lives by last use alone, where usage is counted by rule.
pub const NO_RULE: &str = "no rule";

/// Name under which pins appear among the rules that keep a ref.
pub const PINS: &str = "pins";

/// The retention rules of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Rules {
    pub(super) rules: Vec<Rule>,
    /// `true` if the document could not be read here: then everything is kept.
    keeps_all: bool,
    pub(super) remarks: Remarks,
}

/// A rule. What it leaves open fits all refs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Rule {
    pub(super) name: String,
    /// This instance and those below it.
    pub(super) instance: Option<String>,
    pub(super) project: Option<Glob>,
    /// In the form that refs have.
    pub(super) element: Option<Glob>,
    pub(super) uri: Option<Glob>,
    /// Seconds since the push.
    pub(super) older_than: u64,
    /// None for nothing but [`Self::keep_last`].
    pub(super) keep: Option<Keep>,
    /// So many newest artifacts of each element are kept, however old.
    pub(super) keep_last: u32,
    /// Parts that are kept for less long: for so many seconds since the push.
    pub(super) shorter: Vec<(ArtifactParts, u64)>,
    /// `true` if the refs that it keeps are written to the archive.
    pub(super) archive: bool,
    /// `true` for only failed builds, and `false` for everything else.
    pub(super) failed: Option<bool>,
    /// `true` if no push may change the good artifacts and other refs that it matches.
    pub(super) immutable: bool,
}

/// Time for which a rule keeps a ref.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Keep {
    Forever,
    SincePush(u64),
    SinceUse(u64),
}

/// A ref, and what rules ask about it.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    pub key: &'a RefKey,
    pub found: &'a Ref,
    /// Seconds since its last use; 0 if that is not known.
    pub idle: u64,
    /// For each rule, the number of its artifacts of the same element that were pushed later.
    /// May be empty if no rule keeps the newest.
    pub newer: &'a [u32],
}

/// A set of rules, to which pins may belong as well.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RuleSet(u64);

/// The verdict on a ref.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Kept {
    /// Those that keep it.
    pub by: RuleSet,
    /// Parts of the artifact that are kept; none if nobody keeps it.
    pub parts: ArtifactParts,
    /// Unix second until which they keep it, if it is not used again; `u64::MAX` for ever, or
    /// until newer artifacts take its place.
    pub until: u64,
}

impl Kept {
    fn add(&mut self, by: RuleSet, parts: ArtifactParts, until: u64) {
        self.by.add(by);
        self.parts |= parts;
        self.until = self.until.max(until);
    }
}

impl RuleSet {
    const PINS: Self = Self(1 << MAX_RULES);
    /// No rule and no pin: for counting.
    pub(super) const NONE: Self = Self(1 << Self::NONE_INDEX);
    pub(super) const NONE_INDEX: usize = MAX_RULES + 1;

    pub(super) fn has(self, index: usize) -> bool {
        self.0 & (1 << index) != 0
    }

    #[cfg(test)]
    pub(super) fn of(rule: usize) -> Self {
        Self(1 << rule)
    }

    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// `true` if it has a rule, and not only pins.
    #[must_use]
    pub fn has_rule(self) -> bool {
        self.iter().any(|index| index < MAX_RULES)
    }

    pub(super) fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    /// Indices of the members, as [`Rules::name`] takes them.
    pub fn iter(self) -> impl Iterator<Item = usize> {
        (0..64).filter(move |index| self.has(*index))
    }
}

impl Rules {
    pub(super) fn new(rules: Vec<Rule>) -> Self {
        Self {
            rules,
            ..Self::default()
        }
    }

    /// Reads a document of rules. An empty one has none.
    pub fn parse(text: &str) -> Result<Self, DocumentError> {
        super::document::parse(text)
    }

    /// Rules for a document that this version does not understand.
    pub(super) fn keeping_all() -> Self {
        Self {
            keeps_all: true,
            ..Self::default()
        }
    }

    /// What the document says that its author probably did not mean.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.remarks.warnings
    }

    /// The first value of the document that needs
    /// [`ClusterVersion::RULE_SYNTAX`](weir_state::ClusterVersion::RULE_SYNTAX), if any.
    #[must_use]
    pub fn new_syntax(&self) -> Option<&str> {
        self.remarks.new_syntax.as_deref()
    }

    /// `true` if the document has the key `archive`, which needs
    /// [`ClusterVersion::OUTSIDE_SOURCES`](weir_state::ClusterVersion::OUTSIDE_SOURCES).
    #[must_use]
    pub fn has_archive_key(&self) -> bool {
        self.remarks.has_archive_key
    }

    /// `true` if the document has the key `failed` or `immutable`, which need
    /// [`ClusterVersion::RELEASES`](weir_state::ClusterVersion::RELEASES).
    #[must_use]
    pub fn has_release_keys(&self) -> bool {
        self.remarks.has_release_keys
    }

    /// `true` if one of these rules archives what it keeps.
    #[must_use]
    pub fn archives(&self, by: RuleSet) -> bool {
        let mut rules = by.iter().filter_map(|index| self.rules.get(index));
        rules.any(|rule| rule.archive)
    }

    /// `true` if a rule that archives matches this key, whatever the age of the ref.
    #[must_use]
    pub fn may_archive(&self, key: &RefKey) -> bool {
        let mut rules = self.rules.iter().filter(|rule| rule.archive);
        rules.any(|rule| rule.fits(key, ArtifactName::of(key), u64::MAX))
    }

    /// The name of a member of a [`RuleSet`].
    #[must_use]
    pub fn name(&self, index: usize) -> &str {
        match self.rules.get(index) {
            Some(rule) => &rule.name,
            None if index == MAX_RULES => PINS,
            None => NO_RULE,
        }
    }

    /// What protects a good artifact under this key from pushes, whatever its age.
    #[doc(hidden)]
    #[must_use]
    pub fn protection(&self, key: &RefKey) -> Option<Protection> {
        let name = ArtifactName::of(key);
        let rules = self
            .rules
            .iter()
            .filter(|rule| rule.accepts(RefFlags::empty()) && rule.fits(key, name, u64::MAX));
        let protections = rules.map(|rule| match rule.immutable {
            true => Protection::Immutable,
            false => Protection::Retained,
        });
        protections
            .max()
            .or(self.keeps_all.then_some(Protection::Retained))
    }

    /// `true` if a ref with these flags is kept when it has just been pushed.
    #[must_use]
    pub fn keep_new_with(&self, key: &RefKey, flags: RefFlags) -> bool {
        let name = ArtifactName::of(key);
        self.keeps_all
            || self
                .rules
                .iter()
                .any(|rule| rule.accepts(flags) && rule.fits(key, name, 0))
    }

    /// The same for a ref that is no failed build.
    #[must_use]
    pub fn keep_new(&self, key: &RefKey) -> bool {
        self.keep_new_with(key, RefFlags::empty())
    }

    /// Most newest artifacts of an element that a rule keeps.
    #[must_use]
    pub fn most_last(&self) -> u32 {
        let last = self.rules.iter().map(|rule| rule.keep_last);
        last.max().unwrap_or(0)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn judge(&self, subject: &Subject<'_>, now: u64) -> Kept {
        self.evaluate(subject, now)
    }

    /// Returns the rules that keep a ref at `now`, a Unix second, and the parts that they keep.
    #[must_use]
    pub fn evaluate(&self, subject: &Subject<'_>, now: u64) -> Kept {
        let mut kept = Kept {
            by: RuleSet::default(),
            parts: ArtifactParts::empty(),
            until: now,
        };
        if self.keeps_all || subject.found.is_pinned_at(now) {
            let until = subject.found.pinned_until().unwrap_or(u64::MAX);
            kept.add(RuleSet::PINS, ArtifactParts::all(), until);
        }
        let age = now.saturating_sub(subject.found.value.pushed_at);
        let name = ArtifactName::of(subject.key);
        for (index, rule) in self.rules.iter().enumerate() {
            let fits = rule.accepts(subject.found.flags) && rule.fits(subject.key, name, age);
            let newer = subject.newer.get(index).copied().unwrap_or(0);
            if let Some(rest) = rule.time_left(subject, age, newer).filter(|_| fits) {
                let until = now.saturating_add(rest);
                kept.add(RuleSet(1 << index), rule.parts(age), until);
            }
        }
        kept
    }

    /// `true` if some rule is for refs with this key that were pushed so many seconds ago.
    #[must_use]
    pub fn is_for(&self, key: &RefKey, age: u64) -> bool {
        let name = ArtifactName::of(key);
        let mut rules = self.rules.iter();
        rules.any(|rule| rule.accepts(RefFlags::empty()) && rule.fits(key, name, age))
    }
}

impl Rule {
    /// `true` if a ref competes with the others of its element for [`Self::keep_last`].
    pub(super) fn counts(&self, key: &RefKey, found: &Ref) -> bool {
        self.keep_last > 0
            && self.accepts(found.flags)
            // Failures would otherwise push the last good artifact out.
            && (!found.is_failure() || self.failed == Some(true))
            && self.uri.as_ref().is_none_or(|uri| uri.fits(&key.uri))
    }

    fn accepts(&self, flags: RefFlags) -> bool {
        let is_failure = flags.contains(RefFlags::FAILED);
        !flags.contains(RefFlags::UNRETAINED)
            && self.failed.is_none_or(|wanted| wanted == is_failure)
    }

    fn fits(&self, key: &RefKey, name: Option<ArtifactName<'_>>, age: u64) -> bool {
        let fits = |glob: &Option<Glob>, text: Option<&str>| match glob {
            None => true,
            Some(glob) => text.is_some_and(|text| glob.fits(text)),
        };
        let instance = self.instance.as_deref();
        age >= self.older_than
            && instance.is_none_or(|prefix| is_within(&key.instance, prefix))
            && fits(&self.uri, Some(&key.uri))
            && fits(&self.project, name.map(|name| name.project))
            && fits(&self.element, name.map(|name| name.element))
    }

    /// Seconds for which it keeps the ref still; none if it does not.
    fn time_left(&self, subject: &Subject<'_>, age: u64, newer: u32) -> Option<u64> {
        if newer < self.keep_last && self.counts(subject.key, subject.found) {
            return Some(u64::MAX);
        }
        let left = match self.keep? {
            Keep::Forever => u64::MAX,
            Keep::SincePush(seconds) => seconds.saturating_sub(age),
            Keep::SinceUse(seconds) => seconds.saturating_sub(age.min(subject.idle)),
        };
        (left > 0).then_some(left)
    }

    fn parts(&self, age: u64) -> ArtifactParts {
        let over = self.shorter.iter().filter(|(_, seconds)| age >= *seconds);
        over.fold(ArtifactParts::all(), |parts, (part, _)| parts - *part)
    }
}

#[cfg(test)]
#[path = "rules_tests.rs"]
mod tests;
