//! Compares two documents of access rules: who loses a token, and who gains access.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weir_metadata::client_tokens::ClientTokens;

use super::{Access, DocumentError, Identity, effects::named_callers};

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
    login: Option<toml::Table>,
}

impl AccessChanges {
    pub fn between(old_text: &str, new_text: &str) -> Result<Self, DocumentError> {
        let none = &ClientTokens::default();
        Self::with_tokens((old_text, none), (new_text, none))
    }

    /// Like [`Self::between`], for documents with the tokens that are stored beside them.
    pub fn with_tokens(
        (old_text, old): (&str, &ClientTokens),
        (new_text, new): (&str, &ClientTokens),
    ) -> Result<Self, DocumentError> {
        let old = Access::read(old_text)?.with_tokens(old);
        let new = Access::read(new_text)?.with_tokens(new);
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
    #[must_use]
    pub fn are_equivalent(one: &str, other: &str) -> bool {
        let meaning = |text: &str| {
            let access = Self::read(text).ok()?;
            let issuers: Issuers = toml::from_str(&text.replace("\r\n", "\n")).ok()?;
            Some((
                access.rules,
                access.tokens,
                access.instances,
                issuers.jwt,
                issuers.login,
            ))
        };
        meaning(one).is_some_and(|one| Some(one) == meaning(other))
    }
}

fn tokens_only_in(one: &Access, other: &Access) -> Vec<String> {
    let tokens = one.credentials.iter();
    let tokens = tokens.filter(|(hash, _)| !other.credentials.contains_key(*hash));
    let names: BTreeSet<_> = tokens
        .map(|(_, credential)| credential.name.clone())
        .collect();
    names.into_iter().collect()
}

/// Returns the names of the `[[jwt]]` entries in `one` that have no identical entry in `other`.
/// Both documents must be valid.
fn issuers_only_in(one: &str, other: &str) -> Vec<String> {
    let [one, other] = [one, other].map(|text| toml::from_str::<Issuers>(text).unwrap_or_default());
    let entries = one
        .jwt
        .iter()
        .filter(|entry| !other.jwt.contains(entry))
        .chain(one.login.iter().filter(|_| one.login != other.login));
    let names = entries.filter_map(|entry| entry.get("name")?.as_str());
    let names: BTreeSet<_> = names.map(str::to_owned).collect();
    names.into_iter().collect()
}

/// Describes the callers that have a higher permission somewhere under `new` than under `old`.
fn gains(old: &Access, new: &Access) -> Vec<String> {
    let callers = [("anyone".into(), Identity::Anonymous)]
        .into_iter()
        .chain(named_callers(old, new));
    let gains = callers.filter_map(|(who, example)| {
        let effects = new.effects_on(old, &who, &example).into_iter();
        let highest = effects
            .filter(|effect| effect.after > effect.before)
            .filter_map(|effect| effect.after)
            .max()?;
        Some(format!("{who} may {}", highest.name()))
    });
    // A revived token regains the access of its role, although no rule changes.
    let places = places(old, new);
    let names: BTreeSet<_> = old
        .credentials()
        .map(|credential| &credential.name)
        .collect();
    let revived = new
        .credentials()
        .filter(|credential| !names.contains(&credential.name));
    let of_roles = revived.filter_map(|token| {
        let without_role = Identity::Token(token.name.as_str().into());
        let gains = places.iter().filter_map(|&(port, instance)| {
            let after = new.decide(&token.identity, port, instance).may;
            after.filter(|_| after > old.decide(&without_role, port, instance).may)
        });
        Some(format!("{} may {}", token.identity, gains.max()?.name()))
    });
    BTreeSet::from_iter(gains.chain(of_roles))
        .into_iter()
        .collect()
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
