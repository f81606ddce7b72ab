//! Finds the mistakes that make rules protect less than they appear to.
//!
//! Stored rules with such a fault still load, because a node that cannot read its rules denies
//! everything. The status reports them, and no change may add one.

use std::collections::{BTreeMap, BTreeSet};

use weir_core::types::instance_name::{impossible_instance, invisible_character};
use weir_metadata::refs::is_within;

use super::{
    Access, Identity, SPACES,
    effects::named_callers,
    isolation::{Cas, owner_of_space},
    rule::Rule,
};

/// Maximum number of faults in one message, which has to fit into a header.
const MAX_DESCRIBED: usize = 8;

/// A fault of the rules. It has no rule numbers, so it stays equal when other rules change.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Fault {
    pub problem: String,
    /// The change of the rules that ends it.
    pub fix: String,
}

impl Fault {
    /// Describes the first faults, each with its fix. Returns `None` if there are none.
    pub fn describe<'a>(faults: impl IntoIterator<Item = &'a Self>) -> Option<String> {
        let mut fixes = BTreeSet::new();
        let distinct = faults.into_iter().filter(|fault| fixes.insert(&fault.fix));
        let texts = distinct
            .take(MAX_DESCRIBED)
            .map(|fault| format!("{}; {}", fault.problem, fault.fix));
        Some(Vec::from_iter(texts).join("\n")).filter(|text| !text.is_empty())
    }
}

/// An instance that shares its blobs with the enclosing one, although a caller may pull in only one
/// of the two.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SharedBlobs {
    instance: String,
    /// `true` if the caller may pull in this instance, and not in the enclosing one.
    is_readable: bool,
}

impl Access {
    /// Returns the faults of these rules.
    #[must_use]
    pub fn faults(&self) -> BTreeSet<Fault> {
        let spaces = self.instances_with_open_spaces().map(|name| Fault {
            problem: format!("a rule closes instance {name:?}, but not its key-value space"),
            fix: format!("in that rule, write instance = [{name:?}, \"{SPACES}/{name}\"]"),
        });
        let blobs = self.shared_blobs().into_iter();
        let blobs = blobs.map(|(who, shared)| self.blob_fault(&who, &shared));
        self.impossible_names().chain(spaces).chain(blobs).collect()
    }

    /// Returns the instances that a rule closes, while a later rule opens their key-value space.
    pub(super) fn instances_with_open_spaces(&self) -> impl Iterator<Item = &str> {
        let rules = self.rules.iter();
        let rules = rules.filter(|rule| rule.closes() && self.open_space(rule).is_some());
        rules.filter_map(|rule| rule.instance.as_deref())
    }

    /// Returns the instances whose blobs somebody can read without permission to pull, or through
    /// which somebody can read the blobs of others, each with that caller.
    fn shared_blobs(&self) -> Vec<(String, SharedBlobs)> {
        let public = self.shared_blobs_for(&Identity::Anonymous);
        let mut found = Vec::from_iter(public.iter().map(|blobs| ("anyone".into(), blobs.clone())));
        for (who, caller) in named_callers(self, self) {
            let own = self.shared_blobs_for(&caller);
            found.extend(
                own.difference(&public)
                    .map(|blobs| (who.clone(), blobs.clone())),
            );
        }
        found
    }

    fn shared_blobs_for(&self, caller: &Identity) -> BTreeSet<SharedBlobs> {
        let rules = self.rules.iter();
        let rules: Vec<_> = rules
            .filter(|rule| rule.may_be_for(caller, rule.port.unwrap_or(0)))
            .collect();
        let ports: BTreeSet<_> = rules
            .iter()
            .filter_map(|rule| rule.port)
            .chain([0])
            .collect();
        let mut found = BTreeSet::new();
        for port in ports {
            let readable = self.readable_instances(caller, port, &rules);
            for (instance, &is_readable) in &readable {
                let namespace = self.keyspace(instance).namespace;
                let enclosing = readable.iter().rfind(|(text, _)| {
                    *text != instance
                        && is_within(instance, text)
                        && self.keyspace(text).namespace == namespace
                });
                if enclosing.is_some_and(|(_, flag)| *flag != is_readable)
                    && !self.is_shared(instance)
                {
                    let instance = instance.clone();
                    found.insert(SharedBlobs {
                        instance,
                        is_readable,
                    });
                }
            }
        }
        found
    }

    /// Returns the instances at which a caller's permission or the place of the blobs can change,
    /// and whether the caller can read their blobs.
    ///
    /// An instance with a fallback is declared to share its blobs, and counts as that fallback. An
    /// instance whose name contains a claim cannot have an entry, and counts as its parent.
    fn readable_instances(
        &self,
        caller: &Identity,
        port: u16,
        rules: &[&Rule],
    ) -> BTreeMap<String, bool> {
        let of_rules = rules.iter().filter_map(|rule| {
            let fixed = rule
                .template()
                .and_then(|template| template.split("/{").next());
            Some((rule.instance_of(caller)?, fixed))
        });
        let of_entries = self
            .instances
            .iter()
            .map(|instance| &*instance.name)
            .chain([""]);
        let mut readable = BTreeMap::new();
        for (instance, fixed) in of_rules.chain(of_entries.map(|entry| (entry.into(), None))) {
            let owner = self.fallback(&instance);
            let owner = owner.unwrap_or_else(|| fixed.unwrap_or(&instance).to_owned());
            let may_pull = [&*owner, &*instance].map(|text| self.may_pull(caller, port, text));
            *readable.entry(owner).or_default() |= may_pull.contains(&true);
        }
        readable
    }

    /// Returns `true` if the rules say that an instance shares its blobs with all others.
    fn is_shared(&self, instance: &str) -> bool {
        let names = [Some(instance), owner_of_space(instance)];
        let mut entries = self.instances.iter();
        self.keyspace(instance).namespace == 0
            && entries.any(|instance| {
                instance.cas == Some(Cas::Shared) && names.contains(&Some(&instance.name))
            })
    }

    fn blob_fault(&self, who: &str, shared: &SharedBlobs) -> Fault {
        let name = &shared.instance;
        let problem = if shared.is_readable {
            format!(
                "through instance {name:?}, {who} can read the blobs of other instances by digest"
            )
        } else {
            format!("{who} may not pull in instance {name:?}, but can read its blobs by digest")
        };
        let mut fix = if self.instances.iter().any(|instance| instance.name == *name) {
            format!("add to the [[instance]] entry of {name:?}:\n")
        } else {
            format!("add to the access rules:\n[[instance]]\nname = {name:?}\n")
        };
        fix += "cas = \"isolated\"";
        if self.keyspace(name).namespace == 0 {
            fix += "  # or \"shared\", if its blobs and those of other instances are no secret";
        }
        Fault { problem, fix }
    }

    /// Returns a fault for each name that no client can send.
    fn impossible_names(&self) -> impl Iterator<Item = Fault> {
        let of_rules = self
            .rules
            .iter()
            .filter_map(|rule| rule.instance.as_deref());
        let of_entries = self.instances.iter();
        let of_entries =
            of_entries.flat_map(|instance| [Some(&*instance.name), instance.fallback.as_deref()]);
        let instances = of_rules.chain(of_entries.flatten()).filter_map(|name| {
            let pattern =
                "an instance is a name without * or a trailing /, and includes those below it";
            let is_pattern = name.contains('*') || name.ends_with('/');
            let reason = is_pattern.then(|| pattern.to_owned());
            Some((
                name.to_owned(),
                reason.or_else(|| impossible_instance(name))?,
            ))
        });
        let patterns = self.rules.iter().flat_map(|rule| {
            let conditions = rule.claims.iter().flat_map(|conditions| &conditions.0);
            let claims = conditions.flat_map(|(name, values)| {
                let values = values.iter().map(|pattern| pattern.pattern().to_owned());
                values.chain([name.clone()])
            });
            rule.who.iter().map(ToString::to_string).chain(claims)
        });
        let patterns = patterns.filter_map(|name| {
            let reason = invisible_character(&name)?;
            Some((name, reason.to_owned()))
        });
        instances.chain(patterns).map(|(name, reason)| Fault {
            problem: format!("{name:?} in the access rules never matches, because {reason}"),
            fix: "correct that name".into(),
        })
    }
}
