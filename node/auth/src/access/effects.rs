//! Describes who gains and who loses which permission when the access rules change.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use weir_metadata::refs::is_within;

use super::{Access, Identity, Permission, rule::Rule};

/// A change of the permission that one kind of caller has in one place.
#[derive(Clone, Debug)]
pub struct Effect {
    /// The callers, as the rules name them.
    pub who: String,
    /// One of those callers.
    pub example: Identity,
    /// The port, or 0 for those that no rule names.
    pub port: u16,
    instance: String,
    pub before: Option<Permission>,
    pub after: Option<Permission>,
    /// `true` if this is a loss that a new sign-in could undo.
    pub until_sign_in: bool,
}

impl Access {
    /// Returns the effects of replacing `old`, lazily and for one kind of caller at a time. A
    /// change that applies to anyone, or also to the enclosing instance, is not repeated.
    ///
    /// The existing tokens are compared too, since somebody in two groups is affected by
    /// combinations of rules that no example has.
    pub fn effects_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = Vec<Effect>> {
        let mut tokens: BTreeMap<_, _> = [old, self]
            .iter()
            .flat_map(|access| access.callers_of_fallbacks())
            .collect();
        for it in self
            .credentials()
            .filter(|credential| credential.identity.principal().is_some())
        {
            tokens.insert(it.identity.to_string(), it.identity.clone());
        }
        let callers = [("anyone".into(), Identity::Anonymous)]
            .into_iter()
            .chain(named_callers(old, self));
        let callers = callers
            .map(|caller| (caller, true))
            .chain(tokens.into_iter().map(|token| (token, false)));
        let mut seen = BTreeSet::new();
        let mut seen_lines = BTreeSet::new();
        callers.map(move |((who, example), is_named)| {
            let mut effects = self.effects_on(old, &who, &example);
            effects.retain(|effect| {
                if effect.until_sign_in {
                    return seen_lines.insert(effect.to_string());
                }
                let of_anyone = [old, self].map(|rules| {
                    rules
                        .decide(&Identity::Anonymous, effect.port, &effect.instance)
                        .may
                });
                let rules = [old, self]
                    .map(|rules| rules.decide(&example, effect.port, &effect.instance).rule);
                let is_new = seen.insert((rules, self.fallback(&effect.instance)));
                example == Identity::Anonymous
                    || (of_anyone != [effect.before, effect.after] && (is_named || is_new))
            });
            effects
        })
    }

    /// Returns examples that meet both the claims for an instance and those for its fallback, since
    /// an isolated instance requires both.
    fn callers_of_fallbacks(&self) -> Vec<(String, Identity)> {
        let combined = self.rules.iter().filter_map(|rule| {
            let (mut rule, fallback) = (rule.clone(), self.fallback(rule.instance.as_ref()?)?);
            let there = self.rules.iter().rfind(|other| {
                other.who == rule.who
                    && other.may.is_some()
                    && other.instance.as_ref() == Some(&fallback)
            })?;
            rule.claims.as_mut()?.0.extend(there.claims.clone()?.0);
            Some(rule.examples())
        });
        combined.flatten().collect()
    }

    pub(super) fn effects_on(&self, old: &Self, who: &str, example: &Identity) -> Vec<Effect> {
        let rules = old
            .rules
            .iter()
            .chain(&self.rules)
            .filter(|rule| rule.may_be_for(example, rule.port.unwrap_or(0)));
        let ports: BTreeSet<_> = rules
            .clone()
            .filter_map(|rule| rule.port)
            .chain([0])
            .collect();
        let instances: BTreeSet<_> = rules
            .filter_map(|rule| rule.instance_of(example))
            .chain(["".into()])
            .collect();
        let change = |port, instance: &str| {
            [old, self].map(|access| access.decide(example, port, instance).may)
        };
        let mut effects = Vec::new();
        for instance in &instances {
            let parent = instances
                .iter()
                .rfind(|text| *text != instance && is_within(instance, text));
            for &port in &ports {
                let [before, after] = change(port, instance);
                let mut wider = parent
                    .map(|parent| (port, parent))
                    .into_iter()
                    .chain((port != 0).then_some((0, instance)));
                if before != after
                    && wider.all(|(port, instance)| change(port, instance) != [before, after])
                {
                    let until_sign_in =
                        after < before && self.decide(example, port, instance).awaits_sign_in();
                    let who = who.into();
                    let example = example.clone();
                    let instance = instance.to_string();
                    effects.push(Effect {
                        who,
                        example,
                        port,
                        instance,
                        before,
                        after,
                        until_sign_in,
                    });
                }
            }
        }
        effects
    }
}

/// Returns the kinds of callers that either document names, apart from `anyone` and revoked tokens.
pub(super) fn named_callers(old: &Access, new: &Access) -> BTreeMap<String, Identity> {
    let tokens: BTreeMap<_, _> = new
        .credentials()
        .map(|credential| (&*credential.name, &credential.identity))
        .collect();
    let claims = |identity: &Identity| {
        identity
            .principal()
            .map(|principal| principal.claims().len())
    };
    let mut examples: Vec<_> = old
        .rules
        .iter()
        .chain(&new.rules)
        .flat_map(Rule::examples)
        .collect();
    // Of the examples with the same description, the last one counts.
    examples.sort_by_key(|(_, identity)| claims(identity));
    let callers = examples
        .into_iter()
        .filter_map(|(who, example)| match &example {
            Identity::Anonymous => None,
            Identity::Token(name) if !name.contains([':', '*']) => {
                Some((who, (*tokens.get(&**name)?).clone()))
            }
            _ => Some((who, example)),
        });
    callers.collect()
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [before, after] = [self.before, self.after]
            .map(|permission| permission.map_or("nothing", Permission::name));
        let (change, rest) = if self.after > self.before {
            (format!("gains {after}"), format!("had {before}"))
        } else {
            (format!("loses {before}"), format!("keeps {after}"))
        };
        if self.until_sign_in {
            write!(f, "until they sign in again, some people lose {before}")?
        } else {
            write!(f, "{} {change}", self.who)?
        }
        if !self.instance.is_empty() {
            write!(f, " in instance {:?}", self.instance)?;
        }
        if self.port != 0 {
            write!(f, " on port {}", self.port)?;
        }
        write!(f, " ({rest})")
    }
}
