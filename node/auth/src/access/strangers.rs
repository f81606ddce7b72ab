//! Finds the rules that admit strangers, through an issuer that signs tokens for anybody.
//!
//! Trying the subject of one stranger would miss most such patterns. Instead, a rule counts as open
//! unless it provably names an owner.

use super::{Access, identity::Who, rule::Rule};

const PUBLIC_ISSUERS: [&str; 6] = [
    "https://token.actions.githubusercontent.com",
    "https://gitlab.com",
    "https://accounts.google.com",
    "https://agent.buildkite.com",
    "https://codeberg.org",
    "https://codeberg.org/api/actions",
];

/// The claims, and the first fields of subjects, whose value begins with an owner's name or ID.
const OWNER_CLAIMS: &str = "repo repository repository_id repository_owner repository_owner_id \
    workflow_ref project_id project_path namespace_id namespace_path job_project_id job_project_path \
    job_namespace_id job_namespace_path source_project_id source_project_path organization \
    organization_id organization_slug groups groups_direct hd \
    https://gitlab.org/claims/groups/developer https://gitlab.org/claims/groups/maintainer \
    https://gitlab.org/claims/groups/owner";

/// A pattern of a rule that also matches strangers.
pub(super) struct Opening<'a> {
    pub(super) rule: &'a Rule,
    pub(super) who: &'a Who,
    pub(super) issuer: &'a str,
}

impl Access {
    pub(super) fn openings(&self) -> Vec<Opening<'_>> {
        let jobs = self
            .issuers
            .iter()
            .map(|issuer| (format!("token:{}:", issuer.name), &*issuer.url));
        let people = self
            .login
            .iter()
            .map(|login| (format!("person:{}:", login.name), &*login.issuer));
        let mut openings = Vec::new();
        for (prefix, issuer) in jobs.chain(people) {
            let everyone = Who::parse(&format!("{prefix}*")).ok();
            let Some(everyone) =
                everyone.filter(|_| PUBLIC_ISSUERS.contains(&issuer.trim_end_matches('/')))
            else {
                continue;
            };
            for (index, rule) in self.rules.iter().enumerate() {
                let who = rule
                    .who
                    .iter()
                    .find(|who| is_open(&who.to_string(), &prefix));
                if let Some(who) = who
                    && rule.may.is_some()
                    && !has_owner_claim(rule)
                    && !self.rules[..index]
                        .iter()
                        .any(|other| other.covers(&everyone, rule))
                {
                    openings.push(Opening { rule, who, issuer });
                }
            }
        }
        openings
    }
}

/// Returns `true` if a pattern matches strangers among the identities that begin with `prefix`.
fn is_open(pattern: &str, prefix: &str) -> bool {
    match pattern.strip_prefix(prefix) {
        Some(subject) => !names_owner("sub", subject),
        None => pattern
            .split_once('*')
            .is_some_and(|(start, _)| prefix.starts_with(start)),
    }
}

fn has_owner_claim(rule: &Rule) -> bool {
    let mut conditions = rule.claims.iter().flat_map(|conditions| &conditions.0);
    conditions.any(|(claim, patterns)| {
        patterns
            .iter()
            .all(|pattern| names_owner(claim, pattern.pattern()))
    })
}

fn names_owner(claim: &str, pattern: &str) -> bool {
    let wildcard = pattern.split_once('*');
    match claim {
        "sub" => match pattern.split_once(':') {
            Some((field, value)) if field != "sub" => names_owner(field, value),
            _ => wildcard.is_none(),
        },
        "email" => wildcard.is_none_or(|(_, end)| end.contains('@')),
        _ => {
            OWNER_CLAIMS.split(' ').any(|part| part == claim)
                && wildcard.is_none_or(|(start, _)| start.contains(['/', '@', ':']))
        }
    }
}
