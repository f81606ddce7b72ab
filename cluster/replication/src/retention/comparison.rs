//! Decides whether new retention rules retain everything that the old ones did.
//!
//! The rules are compared, not the refs that they match today, so the result also holds for future
//! pushes. It errs on the safe side: a rule that only several new rules cover together is reported.

use weir_core::types::glob::Glob;
use weir_metadata::refs::is_within;

use super::rules::{Keep, Rule, Rules};

impl Rules {
    /// Returns `true` if the two documents differ only in comments, layout or spelling.
    #[must_use]
    pub fn is_equivalent_to(&self, other: &Self) -> bool {
        self.rules == other.rules
    }

    /// Returns the names of the rules that protect something which `new` may not protect.
    #[must_use]
    pub fn weakened_by(&self, new: &Self) -> Vec<&str> {
        let is_covered = |old: &Rule| new.rules.iter().any(|rule| rule.covers(old));
        let weakened = self.rules.iter().filter(|old| !is_covered(old));
        weakened.map(|rule| &*rule.name).collect()
    }
}

impl Rule {
    fn covers(&self, old: &Self) -> bool {
        self.matches_all_of(old)
            && self.retains_as_long_as(old)
            && self.retains_as_many_as(old)
            && self.retains_parts_as_long_as(old)
            && (self.archive || !old.archive)
            && (self.immutable || !old.immutable)
    }

    fn matches_all_of(&self, old: &Self) -> bool {
        // The `*` of the old pattern can only be matched by that of the new one.
        let includes = |new: &Option<Glob>, old: &Option<Glob>| match (new, old) {
            (Some(new), Some(old)) => new.fits(old.pattern()),
            (new, _) => new.is_none(),
        };
        let [inner, outer] = [old, self].map(|rule| rule.instance.as_deref().unwrap_or_default());
        is_within(inner, outer)
            && includes(&self.project, &old.project)
            && includes(&self.element, &old.element)
            && includes(&self.uri, &old.uri)
            && self.older_than <= old.older_than
            && (self.failed.is_none() || self.failed == old.failed)
    }

    fn retains_as_long_as(&self, old: &Self) -> bool {
        match (self.keep, old.keep) {
            (Some(Keep::Forever), _) | (_, None) => true,
            (Some(Keep::SincePush(new) | Keep::SinceUse(new)), Some(Keep::SincePush(old)))
            | (Some(Keep::SinceUse(new)), Some(Keep::SinceUse(old))) => new >= old,
            _ => false,
        }
    }

    fn retains_as_many_as(&self, old: &Self) -> bool {
        // These two conditions determine which artifacts count towards `keep_last`.
        let has_same_candidates =
            self.uri == old.uri && (self.failed == Some(true)) == (old.failed == Some(true));
        old.keep_last == 0
            || self.keep == Some(Keep::Forever)
            || (self.keep_last >= old.keep_last && has_same_candidates)
    }

    fn retains_parts_as_long_as(&self, old: &Self) -> bool {
        let lifetime = match old.keep {
            Some(Keep::SincePush(seconds)) if old.keep_last == 0 => seconds,
            _ => u64::MAX,
        };
        self.shorter.iter().all(|(part, seconds)| {
            let before = old.shorter.iter().find(|(other, _)| other == part);
            *seconds >= before.map_or(lifetime, |(_, before)| lifetime.min(*before))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_weakened_in_one_direction_only() {
        let rules = |keys| Rules::parse(&format!("rule = [{{ name = 'a', {keys} }}]")).unwrap();
        for (more, less) in [
            ("keep='2d'", "keep='1d'"),
            ("keep='forever'", "keep='9y', keep_last=5"),
            ("keep='1d', since='use'", "keep='1d'"),
            ("keep_last=2", "keep_last=1"),
            ("keep='2d'", "keep='2d', older_than='1d'"),
            ("keep='2d'", "keep='2d', sources='1d'"),
            ("keep='2d', sources='1d'", "keep='1d'"),
            ("keep='1d'", "keep='1d', failed=false"),
            ("keep='1d'", "keep='1d', uri='urn:*'"),
            ("keep='1d'", "keep='1d', element='a.bst'"),
            ("keep='1d', project='a*'", "keep='1d', project='ab*'"),
            ("keep='1d', instance='a'", "keep='1d', instance='a/b'"),
            ("keep='1d', archive=true", "keep='1d'"),
            ("keep='1d', immutable=true", "keep='1d'"),
        ] {
            assert_eq!(rules(more).weakened_by(&rules(less)), ["a"], "{less}");
            assert!(rules(less).weakened_by(&rules(more)).is_empty(), "{more}");
            assert!(rules(less).weakened_by(&rules(less)).is_empty(), "{less}");
        }
        let failures = rules("keep_last=1, failed=true");
        assert_eq!(failures.weakened_by(&rules("keep_last=9")), ["a"]);
    }
}
