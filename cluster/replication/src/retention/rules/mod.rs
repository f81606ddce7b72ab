//! Pure evaluation of the retention rules, which decide which refs the cluster retains, and which
//! parts of them.
//!
//! A ref is retained while any rule or pin retains it. The order of the rules therefore does not
//! matter, and adding a rule never releases anything. Other refs are evicted once they are no
//! longer used.

use weir_core::types::glob::Glob;
use weir_metadata::{
    Ref, RefFlags, RefKey,
    push::Protection,
    refs::{
        artifact_name::{ArtifactName, any_uri},
        is_within,
        manifest::ArtifactParts,
    },
};

use super::document::{DocumentError, Remarks};

/// Maximum number of rules. A rule set is a 64-bit mask, in which two bits are reserved for pins
/// and for "no rule".
pub(crate) const MAX_RULES: usize = 62;

/// Name of the row in usage reports for the refs that no rule or pin retains.
pub const NO_RULE: &str = "no rule";

/// The name under which pins are listed among the rules that retain a ref.
pub const PINS: &str = "pins";

/// The retention rules of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Rules {
    pub(super) rules: Vec<Rule>,
    /// `true` if this node could not parse the rules, in which case every ref is retained.
    keeps_all: bool,
    pub(super) remarks: Remarks,
}

/// One retention rule. A condition that is not set matches all refs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Rule {
    pub(super) name: String,
    /// Matches this instance and the instances below it.
    pub(super) instance: Option<String>,
    pub(super) project: Option<Glob>,
    /// Matches the element name, normalized to the form used in refs.
    pub(super) element: Option<Glob>,
    pub(super) uri: Option<Glob>,
    /// Matches refs that were pushed at least this many seconds ago.
    pub(super) older_than: u64,
    /// How long matching refs are retained, or `None` if only [`Self::keep_last`] applies.
    pub(super) keep: Option<Keep>,
    /// Number of the newest artifacts of each element and variant that are retained regardless of
    /// their age.
    pub(super) keep_last: u32,
    /// Artifact parts with a shorter retention period, in seconds since the push.
    pub(super) shorter: Vec<(ArtifactParts, u64)>,
    /// `true` if the refs that this rule retains are written to the archive.
    pub(super) archive: bool,
    /// `Some(true)` matches only failed builds, and `Some(false)` matches all other refs.
    pub(super) failed: Option<bool>,
    /// `true` if pushes may not replace the successful artifacts and other refs that this rule
    /// matches.
    pub(super) immutable: bool,
}

/// How long a rule retains a ref. Durations are in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Keep {
    Forever,
    SincePush(u64),
    SinceUse(u64),
}

/// A ref, with the additional facts that are needed to evaluate the rules for it.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    pub key: &'a RefKey,
    pub found: &'a Ref,
    /// Seconds since the ref was last used, or 0 if that is unknown.
    pub idle: u64,
    /// For each rule, the number of matching artifacts of the same element and variant that were
    /// pushed later. May be empty if no rule has `keep_last`.
    pub newer: &'a [u32],
}

/// A set of rules, which may also include pins as a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RuleSet(u64);

/// The result of evaluating the retention rules for a ref.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Kept {
    /// The rules and pins that retain the ref.
    pub by: RuleSet,
    /// The parts of the artifact that are retained. Empty if nothing retains the ref.
    pub parts: ArtifactParts,
    /// The Unix time until which the ref is retained if it is not used again. `u64::MAX` means
    /// forever, or until newer artifacts displace it.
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
    /// A pseudo-member for usage counts, which stands for refs that no rule or pin retains.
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

    /// Returns `true` if the set contains a rule, and not only pins.
    #[must_use]
    pub fn has_rule(self) -> bool {
        self.iter().any(|index| index < MAX_RULES)
    }

    pub(super) fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    /// Iterates over the indices of the members, which [`Rules::name`] converts to names.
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

    /// Parses a rules document. An empty document has no rules.
    pub fn parse(text: &str) -> Result<Self, DocumentError> {
        super::document::parse(text)
    }

    /// Returns rules that retain everything, for a document that this version cannot parse.
    pub(super) fn keeping_all() -> Self {
        Self {
            keeps_all: true,
            ..Self::default()
        }
    }

    /// Describes the names in the document that no client can send. Stored rules may have such
    /// names, but a change must not add one.
    #[must_use]
    pub fn faults(&self) -> &[String] {
        &self.remarks.faults
    }

    /// Returns warnings about parts of the document that are probably mistakes.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.remarks.warnings
    }

    /// Returns `true` if any rule in `by` archives the refs that it retains.
    #[must_use]
    pub fn archives(&self, by: RuleSet) -> bool {
        let mut rules = by.iter().filter_map(|index| self.rules.get(index));
        rules.any(|rule| rule.archive)
    }

    /// Returns `true` if an archiving rule matches this key, regardless of the ref's age.
    #[must_use]
    pub fn may_archive(&self, key: &RefKey) -> bool {
        let mut rules = self.rules.iter().filter(|rule| rule.archive);
        rules.any(|rule| rule.fits(key, ArtifactName::of(key), u64::MAX))
    }

    /// Returns the name of the [`RuleSet`] member with this index.
    #[must_use]
    pub fn name(&self, index: usize) -> &str {
        match self.rules.get(index) {
            Some(rule) => &rule.name,
            None if index == MAX_RULES => PINS,
            None => NO_RULE,
        }
    }

    /// Returns the strongest protection against pushes that the rules give a successful artifact
    /// under this key, regardless of its age.
    #[must_use]
    pub fn protection(&self, key: &RefKey) -> Option<Protection> {
        let name = ArtifactName::of(key);
        let rules = self
            .rules
            .iter()
            .filter(|rule| rule.accepts(RefFlags::empty()) && rule.fits(key, name, u64::MAX));
        let protections = rules.map(|rule| {
            if rule.immutable {
                Protection::Immutable
            } else {
                Protection::Retained
            }
        });
        protections
            .max()
            .or(self.keeps_all.then_some(Protection::Retained))
    }

    /// Returns `true` if a ref with this key and these flags is retained immediately after it is
    /// pushed.
    #[must_use]
    pub fn keep_new_with(&self, key: &RefKey, flags: RefFlags) -> bool {
        let name = ArtifactName::of(key);
        self.keeps_all
            || self
                .rules
                .iter()
                .any(|rule| rule.accepts(flags) && rule.fits(key, name, 0))
    }

    /// Returns `true` if a new ref with this key and these flags is a release: a rule archives it,
    /// makes it immutable, or keeps it forever.
    #[must_use]
    pub fn is_release(&self, key: &RefKey, flags: RefFlags) -> bool {
        let name = ArtifactName::of(key);
        self.rules.iter().any(|rule| {
            (rule.archive || rule.immutable || rule.keep == Some(Keep::Forever))
                && rule.accepts(flags)
                && rule.fits(key, name, 0)
        })
    }

    /// Returns `true` if a ref with this key is retained immediately after it is pushed, assuming
    /// that it is not a failed build.
    #[must_use]
    pub fn keep_new(&self, key: &RefKey) -> bool {
        self.keep_new_with(key, RefFlags::empty())
    }

    /// Returns the largest `keep_last` of any rule, or 0 if there is none.
    #[must_use]
    pub(crate) fn most_last(&self) -> u32 {
        let last = self.rules.iter().map(|rule| rule.keep_last);
        last.max().unwrap_or(0)
    }

    /// Returns the names of the rules under which `keep_last` decides whether a ref is retained.
    pub fn relying_on_keep_last(&self) -> impl Iterator<Item = &str> {
        let relies = |rule: &&Rule| rule.keep_last > 0 && rule.keep != Some(Keep::Forever);
        self.rules.iter().filter(relies).map(|rule| &*rule.name)
    }

    #[must_use]
    pub fn judge(&self, subject: &Subject<'_>, now: u64) -> Kept {
        self.evaluate(subject, now)
    }

    /// Returns the rules that retain a ref at the Unix time `now`, the parts that they retain, and
    /// until when.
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
            if let Some(seconds_left) = rule.time_left(subject, age, newer).filter(|_| fits) {
                let until = now.saturating_add(seconds_left);
                kept.add(RuleSet(1 << index), rule.parts(age), until);
            }
        }
        kept
    }

    /// Returns `true` if some rule matches a ref with this key that was pushed `age` seconds ago.
    #[must_use]
    pub fn is_for(&self, key: &RefKey, age: u64) -> bool {
        let name = ArtifactName::of(key);
        let mut rules = self.rules.iter();
        rules.any(|rule| rule.accepts(RefFlags::empty()) && rule.fits(key, name, age))
    }
}

impl Rule {
    /// Returns `true` if the ref counts towards [`Self::keep_last`] for its element.
    pub(super) fn counts(&self, key: &RefKey, found: &Ref) -> bool {
        self.keep_last > 0
            && self.accepts(found.flags)
            // Failed builds would otherwise displace the last successful artifact.
            && (!found.is_failure() || self.failed == Some(true))
            && self.fits(key, ArtifactName::of(key), u64::MAX)
    }

    fn accepts(&self, flags: RefFlags) -> bool {
        let is_failure = flags.contains(RefFlags::FAILED);
        !flags.intersects(RefFlags::UNRETAINED | RefFlags::OVER_LIMIT)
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
            && (self.uri.as_ref()).is_none_or(|glob| any_uri(key, |uri| glob.fits(uri)))
            && fits(&self.project, name.map(|name| name.project))
            && fits(&self.element, name.map(|name| name.element))
    }

    /// Returns the number of seconds for which this rule still retains the ref, or `None` if it
    /// does not.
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
        let expired = self.shorter.iter().filter(|(_, seconds)| age >= *seconds);
        expired.fold(ArtifactParts::all(), |parts, (part, _)| parts - *part)
    }
}

#[cfg(test)]
mod tests;
