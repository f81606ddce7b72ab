//! What a person's token records of their claims, and what can be concluded from that later.
//!
//! A provider may send hundreds of groups, so a sign-in checks them against the patterns that the
//! rules have at that time, the checklist, and stores one bit for each pattern. The cluster state
//! holds each checklist once. Storing the matching values instead would be simpler, but a token
//! would then grow with the rules, and could not tell a group that the person is not in from one
//! that no rule had named yet.
//!
//! Invariant: a conclusion is the one that the provider's complete claims would give. Where the
//! bits do not suffice, there is no conclusion, and [`Access::decide`] assumes the worst.

use std::{collections::BTreeSet, sync::Arc};

use weir_core::types::glob::Glob;
use weir_metadata::client_tokens::{Checklist, Matches, Person};

use super::{Access, claims, document::sha256, identity::Who};

/// The claims that identify a person. They are always stored, so that a new rule about one person
/// makes nobody else sign in again.
const IDENTIFYING_CLAIMS: [&str; 2] = ["email", "sub"];

/// A checklist with one person's results. For each claim, there is one bit for each pattern, and
/// then one that is set if the claim has a value that no pattern spells out.
#[derive(Debug)]
pub(super) struct Checked {
    pub(super) checklist: Arc<Checklist>,
    pub(super) bits: Vec<u64>,
}

impl Access {
    /// Reduces a person's claims to what these rules can match, and returns the checklist for that.
    pub(super) fn reduce(&self, person: &mut Person) -> Checklist {
        let is_person = |who: &Who| matches!(who, Who::Person(_));
        let rules = self
            .rules
            .iter()
            .filter(|rule| rule.who.iter().any(is_person));
        let templates = rules.clone().filter_map(|rule| rule.template());
        let stored: BTreeSet<_> = templates
            .flat_map(claims::placeholders)
            .chain(IDENTIFYING_CLAIMS)
            .collect();

        let mut checklist = Checklist::new();
        let conditions = rules
            .flat_map(|rule| &rule.claims)
            .flat_map(|conditions| &conditions.0);
        for (name, patterns) in conditions.filter(|(name, _)| !stored.contains(name.as_str())) {
            let texts = patterns.iter().map(|pattern| pattern.pattern().to_owned());
            checklist.entry(name.clone()).or_default().extend(texts);
        }
        let mut results = Vec::new();
        for (name, patterns) in &mut checklist {
            patterns.sort_unstable();
            patterns.dedup();
            let values = person.claims.get(name).map_or(&[][..], Vec::as_slice);
            let globs = patterns.iter().cloned().map(Glob::new);
            results.extend(globs.map(|glob| values.iter().any(|value| glob.fits(value))));
            let is_other =
                |text: &String| text.contains('*') || patterns.binary_search(text).is_err();
            results.push(values.iter().any(is_other));
        }

        let word = |bits: &[bool]| {
            bits.iter()
                .rfold(0, |word, flag| word << 1 | u64::from(*flag))
        };
        person.matches = Some(Matches {
            checklist: id(&checklist),
            bits: results.chunks(64).map(word).collect(),
        });
        // An empty list records that the provider has not sent the claim.
        let mut all = std::mem::take(&mut person.claims);
        for name in stored {
            let values = all.remove(name).unwrap_or_default();
            person.claims.insert(name.into(), values);
        }
        checklist
    }
}

fn id(checklist: &Checklist) -> u64 {
    let hash = sha256(&serde_json::json!(checklist).to_string());
    u64::from_be_bytes(std::array::from_fn(|index| hash[index]))
}

impl Checked {
    /// Returns whether a value of the claim `name` matched `pattern`, or `None` if that is unknown.
    pub(super) fn has(&self, name: &str, pattern: &Glob) -> Option<bool> {
        let (_, patterns, start) = self.claims().find(|(claim, ..)| *claim == name)?;
        if let Ok(index) = patterns.binary_search_by(|text| text.as_str().cmp(pattern.pattern())) {
            return Some(self.bit(start + index));
        }
        // A pattern that fits the text of another one matches everything that the other matches.
        for (index, checked) in (start..).zip(patterns) {
            let is_implied = if self.bit(index) {
                pattern.fits(checked)
            } else {
                checked.contains('*') && Glob::new(checked.clone()).fits(pattern.pattern())
            };
            if is_implied {
                return Some(self.bit(index));
            }
        }
        let has_other_values = self.bit(start + patterns.len());
        (!has_other_values).then_some(false)
    }

    /// Returns each claim with the patterns that it matched.
    pub(super) fn matched(&self) -> impl Iterator<Item = (String, Vec<String>)> {
        self.claims().map(|(name, patterns, start)| {
            let matched = (start..)
                .zip(patterns)
                .filter(|(number, _)| self.bit(*number));
            (name.into(), matched.map(|(_, text)| text.clone()).collect())
        })
    }

    /// Returns each claim with its patterns, and the index of its first bit.
    fn claims(&self) -> impl Iterator<Item = (&str, &[String], usize)> {
        self.checklist.iter().scan(0, |next, (name, patterns)| {
            let start = *next;
            *next += patterns.len() + 1;
            Some((&**name, &**patterns, start))
        })
    }

    fn bit(&self, index: usize) -> bool {
        let word = self.bits.get(index / 64);
        word.is_some_and(|word| word >> (index % 64) & 1 == 1)
    }
}
