//! One access rule: how it is written, and which requests it matches.

use std::borrow::Cow;

use serde::Deserialize;
use weir_core::types::units::deserialize;
use weir_metadata::refs::is_within;

use super::{
    Access, CallerLimits, Identity, Permission,
    claims::{self, Conditions},
    identity::Who,
};

/// Maximum number of instances in one rule.
const MAX_INSTANCES: usize = 32;

/// One access rule, for one of its instances. An unset instance or port matches all of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Rule {
    /// The position in the document, beginning at 1.
    pub(super) number: usize,
    pub(super) who: Vec<Who>,
    /// Braces in the instance name stand for claims only if this is set, so that the rules of
    /// earlier releases keep their meaning.
    pub(super) claims: Option<Conditions>,
    /// The instance that the rule applies to, including the instances nested below it.
    pub(super) instance: Option<String>,
    /// The node's port that the caller must have connected to.
    pub(super) port: Option<u16>,
    /// The permission that the rule grants, or `None` for no access.
    pub(super) may: Option<Permission>,
    /// Whether unauthorized uploads and pushes are acknowledged and discarded instead of rejected.
    pub(super) skips: bool,
    pub(super) limits: CallerLimits,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RuleEntry {
    who: OneOrMore,
    instance: Option<OneOrMore>,
    port: Option<u16>,
    may: OneOrMore,
    #[serde(default)]
    denied: DeniedEntry,
    requests_per_second: Option<u64>,
    bytes_per_second: Option<Rate>,
    pinned_bytes: Option<Size>,
    #[serde(default)]
    claims: Option<serde_json::Map<String, serde_json::Value>>,
}

#[derive(Clone, Copy, Deserialize)]
struct Rate(#[serde(deserialize_with = "deserialize::rate")] u64);

#[derive(Clone, Copy, Deserialize)]
struct Size(#[serde(deserialize_with = "deserialize::bytes")] u64);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string, or a list of strings")]
enum OneOrMore {
    One(String),
    More(Vec<String>),
}

impl OneOrMore {
    fn all(&self) -> &[String] {
        match self {
            Self::One(one) => std::slice::from_ref(one),
            Self::More(more) => more,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum DeniedEntry {
    #[default]
    Refuse,
    Skip,
}

impl RuleEntry {
    /// Returns the permission that the rule grants. If the rule lists several, returns the highest.
    fn may(&self) -> Result<Option<Permission>, String> {
        let permissions = self.may.all().iter().map(|name| Permission::parse(name));
        let permissions: Vec<_> = permissions
            .collect::<Result<_, _>>()
            .map_err(|fault| format!("may = {fault}"))?;
        match permissions.iter().max() {
            Some(Some(_)) if permissions.contains(&None) => {
                Err("may lists \"nothing\" beside a permission".into())
            }
            Some(highest) => Ok(*highest),
            None => Err(
                "may is an empty list; write \"nothing\", or a permission such as \"pull\"".into(),
            ),
        }
    }

    /// Returns one rule for each instance. `access` has the issuers that rules may name.
    pub(super) fn read(mut self, number: usize, access: &Access) -> Result<Vec<Rule>, String> {
        let who: Vec<Who> = self
            .who
            .all()
            .iter()
            .map(|name| Who::parse(name))
            .collect::<Result<_, _>>()?;
        if who.is_empty() {
            return Err("who is an empty list".into());
        }
        who.iter().try_for_each(|who| access.check_issuer(who))?;
        let claims = self.claims.take().map(Conditions::read).transpose()?;
        let instances = match self.instance.as_ref().map(OneOrMore::all) {
            None => vec![None],
            Some(names) => names.iter().cloned().map(Some).collect(),
        };
        if !(1..=MAX_INSTANCES).contains(&instances.len()) {
            return Err(format!(
                "instance: expected a list of 1 to {MAX_INSTANCES} names"
            ));
        }
        if claims.is_some() {
            // The same ID or group means something else at each issuer.
            let origin = |who: &'_ Who| {
                (
                    who.issuer().map(str::to_owned),
                    matches!(who, Who::Person(_)),
                )
            };
            let first = origin(&who[0]);
            if first.0.is_none() || who.iter().any(|who| origin(who) != first) {
                return Err("with claims, who must name one issuer, as in \"token:gitlab:*\" or \"person:staff:*\"".into());
            }
            instances
                .iter()
                .flatten()
                .try_for_each(|instance| claims::check_template(instance, first.1))?;
        }
        let limits = CallerLimits {
            requests_per_second: self.requests_per_second,
            bytes_per_second: self.bytes_per_second.map(|rate| rate.0),
            pinned_bytes: self.pinned_bytes.map(|size| size.0),
        };
        if [limits.requests_per_second, limits.bytes_per_second].contains(&Some(0)) {
            return Err(
                "a rate of 0 would never let a request through; leave the key out for no \
                        limit, or write may = \"nothing\""
                    .into(),
            );
        }
        let rule = Rule {
            number,
            limits,
            who,
            claims,
            may: self.may()?,
            instance: None,
            port: self.port,
            skips: self.denied == DeniedEntry::Skip,
        };
        Ok(instances
            .into_iter()
            .map(|instance| Rule {
                instance,
                ..rule.clone()
            })
            .collect())
    }
}

impl Access {
    fn check_issuer(&self, who: &Who) -> Result<(), String> {
        match (who, who.issuer(), &self.login) {
            (Who::Person(_), _, None) => Err(format!("{who} needs a [login] table")),
            (Who::Person(_), name, Some(login)) if name != Some(&login.name) => Err(format!(
                "who = \"{who}\": expected \"person:{0}:*\" or \"person:{0}:SUBJECT\"",
                login.name
            )),
            (Who::Token(_), Some(name), _)
                if self.issuers.iter().all(|issuer| issuer.name != name) =>
            {
                Err(format!("there is no [[jwt]] with the name {name:?}"))
            }
            _ => Ok(()),
        }
    }
}

impl Rule {
    /// Returns whether the rule matches this caller and port, regardless of the instance. Returns
    /// `None` if that depends on claims that the caller's token has omitted.
    pub(super) fn applies_to(&self, identity: &Identity, port: u16) -> Option<bool> {
        let is_named = self.who.iter().any(|who| who.matches(identity))
            && self.port.is_none_or(|only| only == port);
        let Some(conditions) = self.claims.as_ref().filter(|_| is_named) else {
            return Some(is_named);
        };
        let Some(caller) = identity.principal() else {
            return Some(false);
        };
        let mut in_name = self.template().into_iter().flat_map(claims::placeholders);
        let are_met = conditions.are_met_by(caller);
        are_met.filter(|are_met| !are_met || in_name.all(|text| caller.knows(text)))
    }

    /// Returns `true` if the callers that this rule decides may not even pull.
    pub(super) fn closes(&self) -> bool {
        self.may < Some(Permission::Pull)
    }

    /// Returns `true` unless the rule is certain not to match this caller and port.
    pub(super) fn may_be_for(&self, identity: &Identity, port: u16) -> bool {
        self.applies_to(identity, port) != Some(false)
    }

    /// Returns the name of the rule's instance, if it contains claims.
    pub(super) fn template(&self) -> Option<&str> {
        let name = self.instance.as_deref();
        name.filter(|name| self.claims.is_some() && name.contains('{'))
    }

    /// Returns the instance to which the rule applies for a caller, which is empty for all
    /// instances. Returns `None` if the caller lacks a claim that the name contains.
    pub(super) fn instance_of(&self, identity: &Identity) -> Option<Cow<'_, str>> {
        match self.template() {
            Some(name) => claims::expand(name, identity.principal()?).map(Cow::Owned),
            None => Some(self.instance.as_deref().unwrap_or_default().into()),
        }
    }

    /// Returns `true` if this rule matches every request of `who` that `other` matches.
    pub(super) fn covers(&self, who: &Who, other: &Self) -> bool {
        let [own, theirs] = [self, other].map(|rule| rule.instance.as_deref().unwrap_or_default());
        self.who.iter().any(|own| own.covers(who))
            && is_within(theirs, own)
            && (self.port.is_none() || self.port == other.port)
            && self
                .claims
                .iter()
                .all(|own| own.cover(other.claims.as_ref().unwrap_or(&Conditions::default())))
    }

    /// Returns a description and an example of each kind of caller that the rule names.
    pub(super) fn examples(&self) -> Vec<(String, Identity)> {
        let mut examples = Vec::new();
        for conditions in self.claims.clone().unwrap_or_default().alternatives() {
            let mut claims = conditions.example();
            for name in self
                .instance
                .iter()
                .flat_map(|text| claims::placeholders(text))
            {
                claims
                    .entry(name.into())
                    .or_insert_with(|| vec!["ID".into()]);
            }
            examples.extend(
                self.who
                    .iter()
                    .map(|who| (format!("{who}{conditions}"), who.example(claims.clone()))),
            );
        }
        examples
    }
}
