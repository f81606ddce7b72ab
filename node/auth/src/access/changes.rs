//! Compares two documents of access rules: who loses a token, and who gains access.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{Access, DocumentError, Identity, Permission, identity::Who};
use crate::tls::CertificateNames;

/// The effects of replacing one access rules document with another. Each list is sorted.
#[derive(Default, PartialEq, Eq, Debug, Serialize)]
pub struct AccessChanges {
    /// Names of the tokens whose secrets stop working.
    pub revoked_tokens: Vec<String>,
    /// Names of the tokens whose secrets start working. A replaced token is in both lists.
    pub revived_tokens: Vec<String>,
    /// Names of the `[[jwt]]` entries that are new or different, for example in their keys.
    pub revived_issuers: Vec<String>,
    /// Callers that gain a permission in some instance, in the form `certificate:ci may push`.
    pub regained_access: Vec<String>,
}

#[derive(Default, Deserialize)]
struct Issuers {
    #[serde(default)]
    jwt: Vec<toml::Table>,
}

impl AccessChanges {
    pub fn between(old_text: &str, new_text: &str) -> Result<Self, DocumentError> {
        let (old, new) = (Access::parse(old_text)?, Access::parse(new_text)?);
        Ok(Self {
            revoked_tokens: tokens_only_in(&old, &new),
            revived_tokens: tokens_only_in(&new, &old),
            revived_issuers: issuers_only_in(new_text, old_text),
            regained_access: gains(&old, &new),
        })
    }
}

impl Access {
    /// Returns `true` if both documents are valid, and differ only in comments, layout or spelling.
    #[doc(hidden)]
    #[must_use]
    pub fn are_equivalent(one: &str, other: &str) -> bool {
        let meaning = |text: &str| {
            let access = Self::parse(text).ok()?;
            let issuers: Issuers = toml::from_str(&text.replace("\r\n", "\n")).ok()?;
            Some((access.rules, access.tokens, access.instances, issuers.jwt))
        };
        meaning(one).is_some_and(|one| Some(one) == meaning(other))
    }
}

fn tokens_only_in(one: &Access, other: &Access) -> Vec<String> {
    let tokens = one.tokens.iter();
    let tokens = tokens.filter(|(hash, _)| !other.tokens.contains_key(*hash));
    let names: BTreeSet<_> = tokens.map(|(_, name)| name.clone()).collect();
    names.into_iter().collect()
}

/// Returns the names of the `[[jwt]]` entries in `one` that have no identical entry in `other`.
/// Both documents must be valid.
fn issuers_only_in(one: &str, other: &str) -> Vec<String> {
    let [one, other] = [one, other].map(|text| toml::from_str::<Issuers>(text).unwrap_or_default());
    let entries = one.jwt.iter().filter(|entry| !other.jwt.contains(entry));
    let names = entries.filter_map(|entry| entry.get("name")?.as_str());
    let names: BTreeSet<_> = names.map(str::to_owned).collect();
    names.into_iter().collect()
}

/// Describes the callers that have a higher permission under `new` than under `old`. Checks each
/// caller, instance and port that either document mentions, and one that neither mentions.
fn gains(old: &Access, new: &Access) -> Vec<String> {
    let rules = || old.rules.iter().chain(&new.rules);
    let places = places(old, new);
    let callers = rules().flat_map(|rule| &rule.who).chain([&Who::Anyone]);
    let callers: BTreeMap<_, _> = callers.map(|who| (who.to_string(), example(who))).collect();
    let is_revoked = |caller: &Identity| match caller {
        Identity::Token(name) => !name.contains([':', '*']) && !new.has_token(name),
        _ => false,
    };
    let gain = |caller: &Identity| -> Option<Permission> {
        let gains = places.iter().filter_map(|&(port, instance)| {
            let [before, after] = [old, new].map(|it| it.decide(caller, port, instance).may);
            after.filter(|_| after > before)
        });
        gains.max()
    };
    let callers = callers.iter().filter(|(_, caller)| !is_revoked(caller));
    let gains = callers.filter_map(|(who, it)| Some(format!("{who} may {}", gain(it)?.name())));
    gains.collect()
}

/// Returns every combination of the ports and instances that the two documents mention. Port 0 and
/// the empty instance name represent all others.
pub(super) fn places<'a>(old: &'a Access, new: &'a Access) -> Vec<(u16, &'a str)> {
    let rules = || old.rules.iter().chain(&new.rules);
    let instances = rules().filter_map(|rule| rule.instance.as_deref());
    let instances: BTreeSet<_> = instances.chain([""]).collect();
    let ports: BTreeSet<_> = rules().filter_map(|rule| rule.port).chain([0]).collect();
    let on_each_port = |instance| ports.iter().map(move |port| (*port, instance));
    instances.into_iter().flat_map(on_each_port).collect()
}

/// Returns a sample identity that matches the pattern `who`, and as few other patterns as possible.
fn example(who: &Who) -> Identity {
    let certificate = |common: Option<&str>, issuer: Option<&str>| {
        Identity::Certificate(Arc::new(CertificateNames {
            alternative: Vec::new(),
            common: common.map(str::to_owned),
            issuer: issuer.map(str::to_owned),
        }))
    };
    match who {
        Who::Anyone => Identity::Anonymous,
        Who::Certificate(glob) => certificate(Some(glob.pattern()), None),
        Who::Ca(glob) => certificate(None, Some(glob.pattern())),
        Who::Token(glob) => Identity::Token(glob.pattern().into()),
    }
}
