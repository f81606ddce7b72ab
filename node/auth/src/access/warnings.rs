//! Warnings about rules that are valid but probably not what their author intended.

use weir_core::types::instance_name;

use weir_state::refs::is_within;

use super::{Access, Identity, Permission, document::Rule, identity::Who};

/// Issuers that sign tokens for anybody with an account. Each entry has the issuer's URL, the
/// prefix of its subjects, and the rest of a sample subject for an unrelated project's job.
const PUBLIC_ISSUERS: [(&str, &str, &str); 2] = [
    (
        "https://token.actions.githubusercontent.com",
        "repo:",
        "?/?:ref:refs/heads/main",
    ),
    (
        "https://gitlab.com",
        "project_path:",
        "?/?:ref_type:branch:ref:main",
    ),
];

impl Access {
    /// Returns one warning for each rule that never applies, or that allows more than it appears
    /// to.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.rules.is_empty()
            && (self.token_names().next().is_some() || !self.issuers.is_empty())
        {
            warnings.push("there are tokens but no [[rule]], so everyone may do everything".into());
        }
        for (index, rule) in self.rules.iter().enumerate() {
            let found = self
                .shadowed(index)
                .into_iter()
                .chain(self.public_issuer_warning(rule))
                .chain(rule.instance.as_deref().and_then(unlikely_instance));
            warnings.extend(found.map(|text| format!("rule {} {text}", index + 1)));
        }
        warnings
    }

    /// Returns a warning if earlier rules shadow the rule at `index` for some or all of its
    /// callers.
    fn shadowed(&self, index: usize) -> Option<String> {
        let rule = &self.rules[index];
        let earlier = |who: &Who| {
            let covers = |earlier: &Rule| earlier.covers(who, rule.instance.as_deref(), rule.port);
            self.rules[..index].iter().position(covers)
        };
        let hidden: Vec<_> = rule
            .who
            .iter()
            .filter_map(|who| Some((who, earlier(who)?)))
            .collect();
        let first = hidden.iter().map(|(_, earlier)| earlier + 1).min()?;
        let names: Vec<_> = hidden.iter().map(|(who, _)| who.to_string()).collect();
        let whom = match hidden.len() == rule.who.len() {
            true => String::new(),
            false => format!(" to {}", names.join(", ")),
        };
        Some(format!(
            "never applies{whom}: the first matching rule decides, and rule {first} matches \
             before it. Move it above rule {first}, or delete it"
        ))
    }

    /// For each issuer that signs tokens for anybody, returns its URL, the prefix of its
    /// identities, and a sample identity of an unrelated project's job.
    pub(super) fn public_issuers(&self) -> impl Iterator<Item = (&'static str, String, Identity)> {
        self.issuers.iter().filter_map(|issuer| {
            let (url, kind, rest) = PUBLIC_ISSUERS.iter().find(|(url, ..)| *url == issuer.url)?;
            let prefix = format!("{}:{kind}", issuer.name);
            let outsider = Identity::Token(format!("{prefix}{rest}").into());
            Some((*url, prefix, outsider))
        })
    }

    fn public_issuer_warning(&self, rule: &Rule) -> Option<String> {
        let may = rule.may.filter(|may| *may > Permission::Pull)?;
        self.public_issuers().find_map(|(url, prefix, outsider)| {
            let mut patterns = rule.who.iter().filter(|who| **who != Who::Anyone);
            let who = patterns.find(|who| who.matches(&outsider))?;
            Some(format!(
                "lets every project of {url} {}, since {who} also matches other people's \
                 projects. Name the owner: token:{prefix}OWNER/*",
                may.name()
            ))
        })
    }
}

/// Returns a warning if no client is likely to send this instance name.
fn unlikely_instance(name: &str) -> Option<String> {
    let advice = instance_name::unlikely_instance(name)?;
    Some(format!(
        "applies only to an instance named exactly {name:?}, and those below it. {advice}"
    ))
}

impl Rule {
    /// Returns `true` if this rule matches every request from `who` in `instance` and on `port`.
    /// `None` stands for all instances or all ports.
    pub(super) fn covers(&self, who: &Who, instance: Option<&str>, port: Option<u16>) -> bool {
        let own = self.instance.as_deref().unwrap_or_default();
        self.who.iter().any(|own| own.covers(who))
            && is_within(instance.unwrap_or_default(), own)
            && (self.port.is_none() || self.port == port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(rules: &[&str], rest: &str) -> Vec<String> {
        let rules: Vec<_> = rules
            .iter()
            .map(|rule| format!("{{ may = 'push', {rule} }}"))
            .collect();
        let text = format!("rule = [{}]\n{rest}", rules.join(", "));
        Access::parse(&text).unwrap().warnings()
    }

    #[test]
    fn a_rule_is_reported_exactly_if_an_earlier_one_hides_it() {
        for (first, second, expected) in [
            (
                "who = 'anyone'",
                "who = 'ca:a'",
                Some("rule 2 never applies: "),
            ),
            ("who = 'ca:a'", "who = 'anyone'", None),
            ("who = 'ca:a'", "who = 'certificate:a'", None),
            ("who = 'ca:a*'", "who = 'ca:ab'", Some("above rule 1")),
            ("who = 'ca:a*z'", "who = 'ca:ab*yz'", Some("never applies")),
            ("who = 'ca:ab*'", "who = 'ca:a*'", None),
            ("who = 'ca:a*a'", "who = 'ca:a*'", None),
            (
                "who = 'ca:a'",
                "who = ['ca:a', 'ca:b']",
                Some("never applies to ca:a: "),
            ),
            ("who = 'anyone', instance = 'a'", "who = 'ca:a'", None),
            (
                "who = 'anyone', instance = 'a'",
                "who = 'ca:a', instance = 'ab'",
                None,
            ),
            (
                "who = 'anyone', instance = 'a'",
                "who = 'ca:a', instance = 'a/b'",
                Some("never"),
            ),
            ("who = 'anyone', port = 1", "who = 'anyone'", None),
            (
                "who = 'anyone'",
                "who = 'anyone', port = 1",
                Some("never applies"),
            ),
        ] {
            let found = warnings(&[first, second], "");
            assert_eq!(
                found.len(),
                expected.iter().len(),
                "{first}; {second}: {found:?}"
            );
            assert!(
                found.concat().contains(expected.unwrap_or_default()),
                "{found:?}"
            );
        }
    }

    #[test]
    fn an_instance_that_no_client_would_name_is_reported() {
        let warns =
            |name| !warnings(&[&format!("who = 'anyone', instance = '{name}'")], "").is_empty();
        for name in [
            "a, b", "a,b", "a|b", "a ", "a\u{a0}", "/a", "a//b", "./a", "a\\b",
        ] {
            assert!(warns(name), "{name}");
        }
        for name in ["", "a", "a/b.c", "team a"] {
            assert!(!warns(name), "{name}");
        }
    }

    #[test]
    fn rules_that_let_strangers_in_are_reported() {
        let github = "[[jwt]]\nname = 'gh'\naudience = 'weir'\nkeys_url = 'http://127.0.0.1:1'\n\
                      issuer = 'https://token.actions.githubusercontent.com'";
        for (who, is_open) in [
            ("token:*", true),
            ("token:gh:*", true),
            ("token:gh:repo:*:ref:refs/heads/main", true),
            ("token:gh:repo:acme/*", false),
        ] {
            let found = warnings(&[&format!("who = '{who}'")], github).concat();
            assert_eq!(
                found.contains("lets every project"),
                is_open,
                "{who}: {found}"
            );
        }
        assert!(warnings(&[], github)[0].contains("everyone may do everything"));
    }
}
