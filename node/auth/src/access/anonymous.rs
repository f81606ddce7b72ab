//! Summarizes what the access rules allow clients without credentials.

use super::{Access, Identity, Permission, identity::Who, rule::Rule};

/// Maximum number of instance-specific or port-specific rules that a summary lists.
const MAX_NAMED_RULES: usize = 5;

/// A summary of what clients without credentials are allowed to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AnonymousAccess {
    /// The highest permission that anonymous clients have in any instance, on any port.
    pub may: Option<Permission>,
    /// The text that completes the sentence "anonymous clients may ...".
    pub text: String,
}

impl AnonymousAccess {
    /// Returns the summary for clients that have the same permission in every instance and on every
    /// port.
    #[must_use]
    pub fn everywhere(may: Option<Permission>) -> Self {
        let text = verb(may).into();
        Self { may, text }
    }

    /// Summarizes the rules that match anonymous clients, apart from those that others shadow.
    #[must_use]
    pub fn of(access: &Access) -> Self {
        Self::for_viewer(access, |_| true)
    }

    /// Like [`Self::of`], but names only the instances for which `may_see` returns `true`.
    pub fn for_viewer(access: &Access, may_see: impl Fn(&str) -> bool) -> Self {
        let decide = |port, instance| access.decide(&Identity::Anonymous, port, instance);
        let mut specific = Vec::new();
        // Port 0 and the instance `*` never occur, so only general rules match them.
        let general = decide(0, "*");
        for rule in &access.rules {
            let port = rule.port.unwrap_or(0);
            let instance = rule.instance.as_deref();
            if rule.who.contains(&Who::Anyone)
                && general.rule != Some(rule.number)
                && decide(port, instance.unwrap_or("*")).rule == Some(rule.number)
            {
                specific.push(rule);
            }
        }
        if specific.iter().all(|rule| rule.may == general.may) {
            return Self::everywhere(general.may);
        }
        let named = specific
            .iter()
            .copied()
            .filter(|rule| rule.instance.as_deref().is_none_or(&may_see))
            .take(MAX_NAMED_RULES);
        let mut parts: Vec<_> = named.map(describe).collect();
        if specific.len() > parts.len() {
            parts.push("do what further rules allow".into());
        }
        Self {
            may: specific
                .iter()
                .map(|rule| rule.may)
                .fold(general.may, Ord::max),
            text: format!("{}, and otherwise {}", parts.join(", "), verb(general.may)),
        }
    }
}

fn describe(rule: &Rule) -> String {
    let mut text = verb(rule.may).to_owned();
    if let Some(instance) = &rule.instance {
        text += &format!(" in instance {instance:?}");
    }
    if let Some(port) = rule.port {
        text += &format!(" on port {port}");
    }
    text
}

fn verb(may: Option<Permission>) -> &'static str {
    match may {
        None => "do nothing",
        Some(Permission::Admin) => "do everything",
        Some(permission) => permission.name(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(rules: &[&str]) -> Access {
        let rules = rules
            .iter()
            .map(|rule| format!("{{ who = 'anyone', {rule} }},"));
        Access::parse(&format!("rule = [{}]", String::from_iter(rules))).unwrap()
    }

    #[test]
    fn the_summary_has_every_rule_that_decides_for_anonymous_clients() {
        let public = "instance = 'a', may = 'pull'";
        let secret = "instance = 'a', may = 'nothing'";
        for (rules, may, text) in [
            (&[][..], "nothing", "do nothing"),
            (&["may = 'admin'"], "admin", "do everything"),
            (&["may = 'pull'"], "pull", "pull"),
            (&["may = 'nothing'", public], "nothing", "do nothing"),
            (
                &[public],
                "pull",
                "pull in instance \"a\", and otherwise do nothing",
            ),
            (
                &[secret, "may = 'pull'"],
                "pull",
                "do nothing in instance \"a\", and otherwise pull",
            ),
            (
                &["port = 81, may = 'push'", "may = 'pull'"],
                "push",
                "push on port 81, and otherwise pull",
            ),
        ] {
            let summary = AnonymousAccess::of(&access(rules));
            assert_eq!(
                (Ok(summary.may), &*summary.text),
                (Permission::parse(may), text)
            );
        }
    }

    #[test]
    fn a_private_node_overrides_the_rules_only_for_callers_without_valid_credentials() {
        for rules in [&["may = 'admin'"], &["may = 'push', denied = 'skip'"]] {
            let access = Access {
                denies_anonymous: true,
                ..access(rules)
            };
            for identity in [
                Identity::Anonymous,
                Identity::Expired,
                Identity::Rejected("unknown"),
            ] {
                let verdict = access.decide(&identity, 80, "");
                for permission in [Permission::Pull, Permission::Push] {
                    assert!(verdict.check(permission, &identity, "").is_err());
                }
                assert_eq!(access.highest_permission(&identity, 80), None);
            }
            let known = access.decide(&Identity::Token("ci".into()), 80, "");
            assert!(!access.names(&Identity::Token("github:stranger".into()), 80, ""));
            assert!(known.may >= Some(Permission::Push));
        }
    }
}
