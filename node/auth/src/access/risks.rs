//! Detects changes to the access rules that open the cluster to the public, reduce what it retains,
//! or may bring back an issuer's former keys.

use std::collections::BTreeSet;

use weir_metadata::refs::is_within;

use super::{Access, CallerLimits, Identity, changes::places, jwt::Issuer, strangers::Opening};

impl Access {
    /// Describes each consequence of replacing `old` with these rules that needs confirmation.
    #[must_use]
    pub fn risks_since(&self, old: &Self) -> Vec<String> {
        let places = places(old, self).into_iter();
        let gains = places.filter_map(|(port, instance)| {
            let mut text = self.public_gain(old, port, instance)?;
            if !instance.is_empty() {
                text += &format!(" in instance {instance:?}");
            }
            if port != 0 {
                text += &format!(" on port {port}");
            }
            Some(text)
        });
        let instances = old.instances.iter().chain(&self.instances);
        let names: BTreeSet<_> = instances.map(|instance| &instance.name).collect();
        let losses = names.into_iter().filter_map(|name| {
            Some(format!(
                "instance {name:?} {}",
                self.storage_loss(old, name)?
            ))
        });
        let keys = self
            .issuers
            .iter()
            .filter_map(|issuer| key_change(old, issuer));
        gains.chain(losses).chain(keys).collect()
    }

    /// Returns `true` if anonymous callers have any permission, in some instance and on some port.
    #[must_use]
    pub fn admits_anonymous(&self) -> bool {
        let mut places = places(self, self).into_iter();
        places.any(|(port, instance)| {
            self.decide(&Identity::Anonymous, port, instance)
                .may
                .is_some()
        })
    }

    /// Returns `true` if anonymous callers may pull in this instance or in one below it.
    #[must_use]
    pub fn is_public_within(&self, prefix: &str) -> bool {
        places(self, self).into_iter().any(|(port, named)| {
            let instance = if is_within(named, prefix) {
                named
            } else {
                prefix
            };
            self.may_pull(&Identity::Anonymous, port, instance)
        })
    }

    fn public_gain(&self, old: &Self, port: u16, instance: &str) -> Option<String> {
        let [before, after] =
            [old, self].map(|access| access.decide(&Identity::Anonymous, port, instance));
        if after.may > before.may {
            return Some(format!("anonymous callers may {}", after.may?.name()));
        }
        if after.may.is_some() && is_any_raised(before.limits, after.limits) {
            return Some("anonymous callers get higher limits".into());
        }
        // The highest permission of an issuer's strangers, by the rules that no earlier one
        // overrides here.
        let of_strangers = |access: &Self, openings: &[Opening<'_>], issuer: &str| {
            let own = openings.iter().filter(|opening| opening.issuer == issuer);
            own.filter(|opening| {
                opening.rule.examples().iter().any(|(_, caller)| {
                    let place = opening
                        .rule
                        .instance_of(caller)
                        .filter(|_| opening.rule.instance.as_deref() == Some(instance));
                    access
                        .decide(caller, port, place.as_deref().unwrap_or(instance))
                        .rule
                        == Some(opening.rule.number)
                })
            })
            .filter_map(|opening| opening.rule.may)
            .max()
        };
        let earlier = old.openings();
        let openings = self.openings();
        openings.iter().find_map(|&Opening { issuer, .. }| {
            let may = of_strangers(self, &openings, issuer)?;
            (Some(may) > before.may.max(of_strangers(old, &earlier, issuer)))
                .then(|| format!("every project of {issuer} may {}", may.name()))
        })
    }

    fn storage_loss(&self, old: &Self, instance: &str) -> Option<&'static str> {
        let before = old.keyspace(instance);
        let after = self.keyspace(instance);
        let share = |rules: &Self| rules.shares().get(&after.namespace).copied();
        if before.namespace != 0 && after.namespace == 0 {
            Some("is no longer isolated, and loses access to the blobs that it has stored")
        } else if before != after {
            Some("changes its isolation or digest function, so its stored data becomes unreachable")
        } else if self.fallback(instance).is_some() && old.fallback(instance).is_none() {
            Some("gets a fallback, so no retention rule keeps its new refs")
        } else if is_lower(share(self), share(old)) {
            Some("gets a smaller share of the stores")
        } else if is_lower(self.max_age(instance), old.max_age(instance)) {
            Some("gets a shorter max_age")
        } else {
            None
        }
    }
}

/// Describes how an issuer's keys differ from those in `old`. Every difference counts, because keys
/// have no dates, so an added one may be a key that the issuer has withdrawn.
fn key_change(old: &Access, new: &Issuer) -> Option<String> {
    let same_name = old.issuers.iter().find(|issuer| issuer.name == new.name);
    let old = same_name.or_else(|| old.issuers.iter().find(|issuer| issuer.url == new.url))?;
    let removed = old.keys_missing_from(new)?;
    let added = new.keys_missing_from(old)?;
    (!removed.is_empty() || !added.is_empty()).then(|| {
        format!(
            "the keys of jwt {:?} change (removed: {removed:?}, added: {added:?}), which undoes \
             `weir access keys` if that has set the current ones",
            new.name
        )
    })
}

fn is_any_raised(old: CallerLimits, new: CallerLimits) -> bool {
    is_lower(old.requests_per_second, new.requests_per_second)
        || is_lower(old.bytes_per_second, new.bytes_per_second)
        || is_lower(old.pinned_bytes, new.pinned_bytes)
}

/// Compares two limits, where `None` means unlimited.
fn is_lower<T: Ord>(limit: Option<T>, other: Option<T>) -> bool {
    limit.is_some_and(|limit| other.is_none_or(|other| limit < other))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn anyone(keys: &str) -> String {
        format!("rule = [{{ who = 'anyone', {keys} }}]")
    }

    fn risks(old: &str, new: &str) -> String {
        let [old, new] = [old, new].map(|text| Access::parse(text).unwrap());
        new.risks_since(&old).join("; ")
    }

    #[test]
    fn only_the_direction_that_opens_or_loses_something_is_a_risk() {
        let closed = || anyone("may='nothing'");
        let public = || anyone("may='pull'");
        let isolated = |keys| format!("[[instance]]\nname='kv'\ncas='isolated'\n{keys}");
        let github = |who| {
            format!(
                "rule = [{{ who='token:gh:{who}', may='pull' }}]\n[[jwt]]\nname='gh'\naudience='a'\n\
                 keys_url='http://127.0.0.1:1'\nissuer='https://token.actions.githubusercontent.com'"
            )
        };
        for (old, new, expected) in [
            (closed(), public(), "anonymous callers may pull"),
            (String::new(), public(), "anonymous callers may pull"),
            (
                closed(),
                anyone("may='pull', instance='a', port=1"),
                "\"a\" on port 1",
            ),
            (
                anyone("may='pull', requests_per_second=1"),
                public(),
                "higher limits",
            ),
            (github("repo:acme/*"), github("*"), "every project"),
            (isolated(""), isolated("share='9%'"), "smaller share"),
            (
                isolated("max_age='2d'"),
                isolated("max_age='1d'"),
                "shorter max_age",
            ),
        ] {
            assert!(risks(&old, &new).contains(expected), "{new}");
            assert_eq!(risks(&new, &old) + &risks(&new, &new), "", "{old}");
        }
        assert!(risks(&isolated(""), "").contains("no longer isolated"));
        assert!(risks("", &isolated("")).contains("becomes unreachable"));
    }

    #[test]
    fn any_other_set_of_issuer_keys_is_a_risk() {
        let issuer = |name: &str, keys: &[(&str, char)]| {
            let key = |(id, digit): &(&str, char)| {
                let x = digit.to_string().repeat(42) + "A";
                serde_json::json!({"kty": "OKP", "crv": "Ed25519", "kid": id, "x": x})
            };
            let set = serde_json::json!({"keys": Vec::from_iter(keys.iter().map(key))});
            format!("[[jwt]]\nname='{name}'\nissuer='i'\naudience='a'\nkeys='{set}'")
        };
        let first = ("1", 'A');
        let second = ("2", 'B');
        let current = issuer("ci", &[second]);
        for (document, expected) in [
            (issuer("ci", &[first]), r#"removed: ["2"], added: ["1"]"#),
            (
                issuer("ci", &[first, second]),
                r#"removed: [], added: ["1"]"#,
            ),
            (
                issuer("ci", &[("2", 'A')]),
                r#"removed: ["2"], added: ["2"]"#,
            ),
            (
                issuer("renamed", &[first]),
                r#"removed: ["2"], added: ["1"]"#,
            ),
        ] {
            assert!(risks(&current, &document).contains(expected), "{document}");
        }
        let reordered = issuer("ci", &[second, first]).replace(',', ", ");
        assert_eq!(risks(&issuer("ci", &[first, second]), &reordered), "");
        assert_eq!(
            risks(
                &anyone("may='pull'"),
                &(anyone("may='pull'") + "\n" + &current)
            ),
            ""
        );
    }

    #[test]
    fn a_public_instance_counts_for_its_parents_and_children() {
        let access = Access::parse(&anyone("may='pull', instance='a/b'")).unwrap();
        let found = ["", "a", "a/b/c", "a/c", "b"].map(|name| access.is_public_within(name));
        assert_eq!(found, [true, true, true, false, false]);
    }

    #[test]
    fn raising_any_limit_of_anonymous_callers_is_a_risk() {
        for key in ["requests_per_second", "bytes_per_second", "pinned_bytes"] {
            let [low, high] = [1, 2].map(|limit| anyone(&format!("may = 'push', {key} = {limit}")));
            assert_eq!(risks(&low, &high), "anonymous callers get higher limits");
            assert_eq!(risks(&high, &low), "");
        }
    }
}
