//! Authenticated caller identities, and the patterns that match them in rules.

use std::{
    fmt,
    hash::{Hash, Hasher},
    ops::Deref,
    sync::Arc,
};

use weir_core::{NodeId, types::glob::Glob};
use weir_metadata::{
    client_tokens::{Claims, ClientTokens, Person},
    identity::{displayed_token, with_aliases},
};

use super::checklist::Checked;
use crate::tls::CertificateNames;

/// Maximum length of a job's ID or a person's name, which are stored with every push.
const MAX_DETAIL_BYTES: usize = 128;

/// The identity of a caller.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Identity {
    /// The caller presented no credentials.
    Anonymous,
    /// The caller authenticated with a client certificate.
    Certificate(Arc<CertificateNames>),
    /// The caller authenticated with a token. The value is the token's name in the access rules, or
    /// `ISSUER:SUBJECT` for a JWT.
    Token(Principal),
    /// The caller has signed in. The name is `PROVIDER:SUBJECT`.
    Person(Principal),
    /// The caller's token has expired. It may read what anonymous callers may read, but cannot
    /// write.
    Expired,
    /// The caller is another node, authenticated by its certificate.
    Node(NodeId),
    /// The caller's credentials were rejected for the given reason.
    Rejected(&'static str),
}

/// The name of a token's bearer, and what else rules can match. Two are equal if their names are,
/// so that all jobs of one branch share their limits and metrics.
#[derive(Clone, Debug)]
pub struct Principal(Arc<Attributes>);

#[derive(Debug, Default)]
struct Attributes {
    name: String,
    role: Option<String>,
    /// The claims whose values are known. Without `checked`, there are no others.
    claims: Claims,
    checked: Option<Checked>,
    personal_name: Option<String>,
    unverified_email: Option<String>,
}

impl Principal {
    #[must_use]
    pub fn new(name: String, role: Option<String>, claims: Claims) -> Self {
        Self(Arc::new(Attributes {
            name,
            role,
            claims,
            ..Attributes::default()
        }))
    }

    /// Returns the bearer of a person's token. `token_name` is the name under which it is stored.
    pub(super) fn of_person(
        name: String,
        token_name: &str,
        person: &Person,
        tokens: &ClientTokens,
    ) -> Self {
        let checked = person.matches.as_ref().map(|matches| Checked {
            checklist: tokens
                .checklists
                .get(&matches.checklist)
                .cloned()
                .unwrap_or_default(),
            bits: matches.bits.clone(),
        });
        Self(Arc::new(Attributes {
            name,
            role: None,
            claims: person.claims.clone(),
            checked,
            personal_name: token_name.rsplit_once('/').map(|(name, _)| name.into()),
            unverified_email: person.unverified_email.clone(),
        }))
    }

    /// Returns the claims for display. For those that a token has omitted, it returns the patterns
    /// that they matched.
    #[must_use]
    pub fn claims(&self) -> Claims {
        let mut claims = self.0.claims.clone();
        if let Some(checked) = &self.0.checked {
            claims.extend(checked.matched());
            claims.retain(|_, values| !values.is_empty());
        }
        claims
    }

    /// Returns `true` if all values of a claim are known, even if it has none.
    pub(super) fn knows(&self, claim: &str) -> bool {
        self.0.checked.is_none() || self.0.claims.contains_key(claim)
    }

    /// Returns whether a value of a claim matches a pattern, or `None` if that is unknown.
    pub(super) fn has(&self, claim: &str, pattern: &Glob) -> Option<bool> {
        match (self.0.claims.get(claim), &self.0.checked) {
            (Some(values), _) => Some(values.iter().any(|value| pattern.fits(value))),
            (None, Some(checked)) => checked.has(claim, pattern),
            (None, None) => Some(false),
        }
    }

    /// Returns a person's email address, which the provider may not have verified.
    #[must_use]
    pub fn email(&self) -> Option<&str> {
        self.claim(&["email"])
            .or(self.0.unverified_email.as_deref())
    }

    /// Returns the value of the first of these claims that has exactly one.
    pub(super) fn claim(&self, names: &[&str]) -> Option<&str> {
        names
            .iter()
            .find_map(|name| match &self.0.claims.get(*name)?[..] {
                [value] if !value.is_empty() => Some(&**value),
                _ => None,
            })
    }

    /// Returns the name by which colleagues know a person. It is only displayed, since people can
    /// often choose it.
    #[must_use]
    pub fn personal_name(&self) -> &str {
        let name = self.claim(&["email", "preferred_username", "name"]);
        let name = name.filter(|name| name.len() <= MAX_DETAIL_BYTES);
        self.0.personal_name.as_deref().or(name).unwrap_or(self)
    }

    /// Returns the job and the runner of a CI token, as far as its issuer names them.
    fn job_aliases(&self) -> impl Iterator<Item = String> {
        let ids = [
            ("job", &["job_id", "check_run_id", "run_id"][..]),
            ("runner", &["runner_id", "agent_id"]),
        ];
        ids.into_iter().filter_map(|(kind, claims)| {
            let id = self
                .claim(claims)
                .filter(|id| id.len() <= MAX_DETAIL_BYTES)?;
            Some(format!("{kind}:{}:{id}", self.split_once(':')?.0))
        })
    }
}

impl From<&str> for Principal {
    fn from(name: &str) -> Self {
        Self::new(name.into(), None, Claims::new())
    }
}

impl Deref for Principal {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0.name
    }
}

impl PartialEq for Principal {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Principal {}

impl Hash for Principal {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.name.hash(state);
    }
}

impl Identity {
    #[must_use]
    pub fn principal(&self) -> Option<&Principal> {
        match self {
            Self::Token(it) | Self::Person(it) => Some(it),
            _ => None,
        }
    }

    /// Returns the [stored form](weir_metadata::identity), which has every name that a rule can match.
    #[must_use]
    pub fn with_aliases(&self) -> String {
        match self {
            Self::Certificate(names) => {
                let issuers = names.issuer_names().map(|name| format!("ca:{name}"));
                let own = names.common.iter().chain(&names.alternative);
                let own = own.map(|name| format!("certificate:{name}"));
                with_aliases(self.to_string(), issuers.chain(own))
            }
            Self::Token(it) => with_aliases(
                self.to_string(),
                [format!("token:{}", &**it)]
                    .into_iter()
                    .chain(it.job_aliases())
                    .chain(it.0.role.iter().map(|role| format!("role:{role}"))),
            ),
            Self::Person(it) => {
                with_aliases(self.to_string(), [format!("name:{}", it.personal_name())])
            }
            _ => self.to_string(),
        }
    }
}

/// Formats the identity as, for example, `certificate:ci.example`, `token:laptops` or `anonymous`.
impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => f.write_str("anonymous"),
            Self::Certificate(names) => write!(f, "certificate:{names}"),
            Self::Token(name) => write!(f, "token:{}", displayed_token(name)),
            Self::Person(name) => write!(f, "person:{}", &**name),
            Self::Expired => f.write_str("expired"),
            Self::Node(id) => write!(f, "node:{id}"),
            Self::Rejected(_) => f.write_str("rejected"),
        }
    }
}

/// A pattern that matches identities, as written in the `who` key of a rule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Who {
    Anyone,
    /// Matches any of the subject names in a client certificate.
    Certificate(Glob),
    /// Matches the common name of the CA that issued a client certificate.
    Ca(Glob),
    Token(Glob),
    Person(Glob),
    /// Matches the tokens that were created with one grant, `PERMISSION` or `PERMISSION:INSTANCE`.
    Role(Glob),
}

impl Who {
    /// Parses a pattern. The error describes the expected form.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if text == "anyone" {
            return Ok(Self::Anyone);
        }
        let (kind, pattern) = text.split_once(':').unwrap_or((text, ""));
        let make = match kind {
            "certificate" => Self::Certificate,
            "ca" => Self::Ca,
            "token" => Self::Token,
            "person" => Self::Person,
            "role" => Self::Role,
            _ => {
                return Err(format!(
                    "who = {text:?}: expected \"anyone\", \"certificate:NAME\", \"ca:NAME\", \
                     \"token:NAME\", \"person:PROVIDER:SUBJECT\" or \"role:NAME\""
                ));
            }
        };
        if pattern.is_empty() || pattern.matches('*').count() > 1 {
            return Err(format!(
                "who = {text:?}: expected a name after {kind}:, with one * at most"
            ));
        }
        Ok(make(Glob::new(pattern.to_owned())))
    }

    pub(super) fn matches(&self, identity: &Identity) -> bool {
        match (self, identity) {
            (Self::Anyone, _) => true,
            (Self::Certificate(glob), Identity::Certificate(names)) => {
                let mut all = names.alternative.iter().chain(&names.common);
                all.any(|name| glob.fits(name))
            }
            (Self::Ca(glob), Identity::Certificate(names)) => {
                names.issuer_names().any(|name| glob.fits(name))
            }
            (Self::Token(glob), Identity::Token(name))
            | (Self::Person(glob), Identity::Person(name)) => glob.fits(name),
            (Self::Role(glob), Identity::Token(it)) => it.0.role.iter().any(|role| glob.fits(role)),
            _ => false,
        }
    }

    /// Returns `true` if this pattern matches every identity that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Anyone, _) => true,
            // A `*` in the other pattern can only be matched by a `*` in this one.
            (Self::Certificate(own), Self::Certificate(other))
            | (Self::Ca(own), Self::Ca(other))
            | (Self::Person(own), Self::Person(other))
            | (Self::Role(own), Self::Role(other))
            | (Self::Token(own), Self::Token(other)) => own.fits(other.pattern()),
            (Self::Token(own), Self::Role(_)) => own.pattern() == "*",
            _ => false,
        }
    }

    /// Returns the name of the one client token that this pattern matches.
    pub(super) fn token(&self) -> Option<&str> {
        match self {
            Self::Token(glob) => {
                Some(glob.pattern()).filter(|pattern| !pattern.contains([':', '*']))
            }
            _ => None,
        }
    }

    /// Returns the name of the one issuer or provider whose callers this pattern matches.
    pub(super) fn issuer(&self) -> Option<&str> {
        let (Self::Token(glob) | Self::Person(glob)) = self else {
            return None;
        };
        Some(glob.pattern().split_once(':')?.0).filter(|prefix| !prefix.contains('*'))
    }

    /// Returns an identity that matches this pattern, and as few other patterns as possible.
    pub(super) fn example(&self, claims: Claims) -> Identity {
        let text = |glob: &Glob| glob.pattern().to_owned();
        let certificate = |common, issuer| {
            Identity::Certificate(Arc::new(CertificateNames {
                alternative: Vec::new(),
                common,
                issuer,
            }))
        };
        match self {
            Self::Anyone => Identity::Anonymous,
            Self::Certificate(glob) => certificate(Some(text(glob)), None),
            Self::Ca(glob) => certificate(None, Some(text(glob))),
            Self::Token(glob) => Identity::Token(Principal::new(text(glob), None, claims)),
            Self::Person(glob) => Identity::Person(Principal::new(text(glob), None, claims)),
            Self::Role(glob) => {
                Identity::Token(Principal::new("*".into(), Some(text(glob)), claims))
            }
        }
    }
}

/// Formats the pattern as it is written in a rule.
impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anyone => f.write_str("anyone"),
            Self::Certificate(glob) => write!(f, "certificate:{}", glob.pattern()),
            Self::Ca(glob) => write!(f, "ca:{}", glob.pattern()),
            Self::Token(glob) => write!(f, "token:{}", glob.pattern()),
            Self::Person(glob) => write!(f, "person:{}", glob.pattern()),
            Self::Role(glob) => write!(f, "role:{}", glob.pattern()),
        }
    }
}

#[cfg(test)]
mod tests {
    use weir_metadata::identity::{IdentityPattern, displayed};

    use super::*;

    #[test]
    fn commands_select_the_same_identities_as_rules() {
        let long = format!("github:{}:main", "x".repeat(4_000));
        let identities = [
            Identity::Anonymous,
            Identity::Token("ci".into()),
            Identity::Token(long.as_str().into()),
            Identity::Certificate(Arc::new(CertificateNames {
                alternative: ["o'brien", "b.example", "x\ntoken:ci"]
                    .map(String::from)
                    .into(),
                common: Some("ci".into()),
                issuer: Some("Example CA".into()),
            })),
        ];
        for pattern in [
            "anyone",
            "token:ci",
            "token:*",
            "token:github:*:main",
            &format!("token:{long}"),
            "certificate:ci",
            "certificate:o'brien",
            "certificate:*.example",
            "certificate:*CA",
            "ca:Example CA",
            "ca:ci",
        ] {
            for identity in &identities {
                let stored = identity.with_aliases();
                assert_eq!(displayed(&stored), identity.to_string());
                assert_eq!(
                    IdentityPattern::new(pattern).matches(&stored),
                    Who::parse(pattern).unwrap().matches(identity),
                    "{pattern} and {identity}"
                );
            }
        }
    }
}
