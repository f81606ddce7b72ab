//! Warnings about rules that are valid but probably not what their author intended.

use weir_core::types::instance_name;

use super::{Access, SPACES, identity::Who, isolation::space_of, rule::Rule, strangers::Opening};

impl Access {
    /// Returns one warning for each rule that never applies, or that allows more than it appears
    /// to.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.rules.is_empty()
            && (!self.credentials.is_empty() || !self.issuers.is_empty() || self.login.is_some())
        {
            warnings.push("there are tokens but no [[rule]], so they may do nothing".into());
        }
        let openings = self.openings();
        for (index, rule) in self.rules.iter().enumerate() {
            let found = self
                .shadowed(index)
                .into_iter()
                .chain(
                    openings
                        .iter()
                        .find(|opening| opening.rule == rule)
                        .and_then(opening_warning),
                )
                .chain(self.open_space(rule).filter(|_| !rule.closes()))
                .chain(unlikely_instance(rule));
            warnings.extend(found.map(|text| format!("rule {} {text}", rule.number)));
        }
        warnings.dedup();
        warnings
    }

    /// Returns a warning if earlier rules shadow the rule at `index` for some or all of its
    /// callers.
    fn shadowed(&self, index: usize) -> Option<String> {
        let rule = &self.rules[index];
        let earlier = |who: &Who| {
            let covers = |earlier: &Rule| earlier.number < rule.number && earlier.covers(who, rule);
            self.rules[..index].iter().position(covers)
        };
        let hidden: Vec<_> = rule
            .who
            .iter()
            .filter_map(|who| Some((who, earlier(who)?)))
            .collect();
        let first = hidden
            .iter()
            .map(|(_, earlier)| self.rules[*earlier].number)
            .min()?;
        let names: Vec<_> = hidden.iter().map(|(who, _)| who.to_string()).collect();
        let mut whom = if hidden.len() == rule.who.len() {
            String::new()
        } else {
            format!(" to {}", names.join(", "))
        };
        if self
            .rules
            .iter()
            .any(|other| other.number == rule.number && other != rule)
        {
            whom += &format!(" in instance {:?}", rule.instance.as_ref()?);
        }
        Some(format!(
            "never applies{whom}: the first matching rule decides, and rule {first} matches \
             before it. Move it above rule {first}, or delete it"
        ))
    }

    /// Returns a warning if a rule restricts an instance, but not the key-value space of that name.
    pub(super) fn open_space(&self, rule: &Rule) -> Option<String> {
        let name = rule.instance.as_deref()?;
        let space = space_of(name)?;
        let port = rule.port.unwrap_or(0);
        let is_general = |rule: &&Rule| {
            rule.instance
                .as_deref()
                .is_none_or(|instance| instance == SPACES || instance.is_empty())
        };
        let mut wider = self
            .rules
            .iter()
            .filter(|other| other.number > rule.number && other.may > rule.may)
            .filter(is_general);
        wider.find_map(|wider| {
            let mut callers = wider.examples().into_iter().chain(rule.examples());
            let (who, _) = callers.find(|(_, identity)| {
                [name, &space].map(|place| self.decide(identity, port, place).rule)
                    == [rule.number, wider.number].map(Some)
            })?;
            Some(format!(
                "restricts instance {name:?}, but rule {} still lets {who} {} in its key-value \
                 space. Write instance = [{name:?}, {space:?}]",
                wider.number,
                wider.may?.name()
            ))
        })
    }
}

/// Returns a warning if no client is likely to send this instance name.
fn unlikely_instance(rule: &Rule) -> Option<String> {
    let name = rule.instance.as_deref();
    let name = name.filter(|name| instance_name::impossible_instance(name).is_none())?;
    let advice = if name.contains('{') && rule.claims.is_none() {
        "Braces stand for claims only in a rule that has the key claims"
    } else {
        instance_name::unlikely_instance(name)?
    };
    Some(format!(
        "applies only to an instance named exactly {name:?}, and those below it. {advice}"
    ))
}

fn opening_warning(&Opening { rule, who, issuer }: &Opening<'_>) -> Option<String> {
    let may = rule.may?.name();
    Some(match who {
        Who::Person(_) => {
            format!("lets every user of {issuer} {may}. Name a group or a domain in claims")
        }
        _ => format!(
            "lets every project of {issuer} {may}, since {who} also matches other people's \
             projects. Name the owner in claims, such as repository_owner_id or namespace_id"
        ),
    })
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
        for name in ["a, b", "a,b", "a|b"] {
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
        assert!(warnings(&[], github)[0].contains("may do nothing"));
    }

    #[test]
    fn a_rule_hides_only_the_roles_and_claims_that_it_covers() {
        let issuer = "[[jwt]]\nname = 'ci'\naudience = 'weir'\nkeys_url = 'https://keys.example'\n\
                  issuer = 'https://ci.example'";
        let job = |claims| format!("who = 'token:ci:*', claims = {{ {claims} }}");
        for (first, second, is_hidden) in [
            ("who = 'token:*'".into(), "who = 'role:a'".into(), true),
            ("who = 'token:a*'".into(), "who = 'role:a'".into(), false),
            (job("a = 'x*'"), job("a = 'xy', b = 1"), true),
            (job("a = 'x*'"), job("a = ['xy', 'z']"), false),
        ] {
            let found = warnings(&[&first, &second], issuer).concat();
            assert_eq!(
                found.contains("never applies"),
                is_hidden,
                "{first}; {second}"
            );
        }
    }

    #[test]
    fn a_public_provider_needs_a_whole_domain_in_the_rule() {
        let login = "[login]\nname = 'staff'\nissuer = 'https://gitlab.com'\nclient_id = 'c'\n\
                 url = 'https://c.example'";
        for (email, is_open) in [
            ("*@example.com", false),
            ("*example.com", true),
            ("ada@*", true),
        ] {
            let rule = format!("who = 'person:staff:*', claims = {{ email = '{email}' }}");
            let found = warnings(&[&rule], login).concat();
            assert_eq!(found.contains("lets every user"), is_open, "{email}");
        }
    }
}
