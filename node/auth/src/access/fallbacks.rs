//! Supports lists of instances, in which all instances with the same fallback are one entry.

use std::collections::BTreeSet;

use weir_metadata::refs::is_within;

use super::{Access, Identity, isolation::SPACES};

impl Access {
    /// Returns the name under which lists show an instance. For an instance with a fallback, that is
    /// the name of the `[[instance]]` entry that gives it the fallback.
    #[must_use]
    pub fn listed_name<'a>(&self, instance: &'a str) -> &'a str {
        if self.fallback(instance).is_none() {
            return instance;
        }
        let enclosing = self.entry_names().filter(|name| is_within(instance, name));
        &instance[..enclosing.map(|name| name.len()).max().unwrap_or(0)]
    }

    /// Returns the names at which, in sorted order, the fallback of an instance or the permission
    /// of `identity` can change. A listing may skip from one of them to the next.
    #[must_use]
    pub fn boundaries(&self, identity: &Identity) -> BTreeSet<String> {
        let of_rules = self
            .rules
            .iter()
            .filter_map(|rule| rule.instance_of(identity));
        let names = self.entry_names().chain(of_rules.map(String::from));
        // The instances below `os` sort from `os/` to just before `os0`, and `os-x` sorts in between.
        let ends = |name: String| ["", "\0", "/", "0"].map(|end| format!("{name}{end}"));
        names.flat_map(ends).collect()
    }

    /// Returns the names of the `[[instance]]` entries, and of the spaces that share their fallbacks.
    fn entry_names(&self) -> impl Iterator<Item = String> {
        let names = self.instances.iter().map(|instance| &instance.name);
        names.flat_map(|name| [name.clone(), format!("{SPACES}/{name}")])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: &str = "
        instance = [{ name = 'os/mr', fallback = 'os' }, { name = 'os/mr/own', cas = 'isolated' }]
        rule = [{ who = 'anyone', instance = 'os/mr/7', may = 'nothing' },
                { who = 'anyone', instance = 'os', may = 'pull' }]";

    #[test]
    fn instances_with_a_fallback_are_listed_under_their_entry() {
        let access = Access::parse(RULES).unwrap();
        for (instance, listed) in [
            ("os", "os"),
            ("os/mr", "os/mr"),
            ("os/mr/21/1001", "os/mr"),
            ("os/mr-x", "os/mr-x"),
            ("os/mr/own/a", "os/mr/own/a"),
            ("kv/os/mr/21", "kv/os/mr"),
        ] {
            assert_eq!(access.listed_name(instance), listed);
        }
    }

    #[test]
    fn nothing_changes_between_two_boundaries() {
        let access = Access::parse(RULES).unwrap();
        let viewer = Identity::Anonymous;
        let boundaries = access.boundaries(&viewer);
        let parents = ["o", "os", "os/mr", "os/mr/7", "os/mr/own", "kv/os/mr"];
        let children =
            |parent| ["", "-x", "/a", "/z", "0", "x"].map(|text| format!("{parent}{text}"));
        let names = BTreeSet::from_iter(parents.into_iter().flat_map(children));
        let traits = |name: &str| (access.fallback(name), access.decide(&viewer, 80, name).may);
        for (one, next) in names.iter().zip(names.iter().skip(1)) {
            let is_separated = boundaries
                .iter()
                .any(|boundary| one < boundary && boundary <= next);
            assert!(is_separated || traits(one) == traits(next), "{one} {next}");
        }
    }
}
