//! Authenticated caller identities, and the patterns that match them in rules.

use std::{fmt, sync::Arc};

use weir_core::{NodeId, types::glob::Glob};
use weir_state::identity::{displayed_token, with_aliases};

use crate::tls::CertificateNames;

/// The identity of a caller.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Identity {
    /// The caller presented no credentials.
    Anonymous,
    /// The caller authenticated with a client certificate.
    Certificate(Arc<CertificateNames>),
    /// The caller authenticated with a token. The value is the token's name in the access rules, or
    /// `ISSUER:SUBJECT` for a JWT.
    Token(Arc<str>),
    /// The caller's token has expired. It may read what anonymous callers may read, but cannot
    /// write.
    Expired,
    /// The caller is another node, authenticated by its certificate.
    Node(NodeId),
    /// The caller's credentials were rejected for the given reason.
    Rejected(&'static str),
}

impl Identity {
    /// Returns the [stored form](weir_state::identity), which has every name that a rule can match.
    #[doc(hidden)]
    #[must_use]
    pub fn with_aliases(&self) -> String {
        match self {
            Self::Certificate(names) => {
                let issuers = names.issuer_names().map(|name| format!("ca:{name}"));
                let own = names.common.iter().chain(&names.alternative);
                let own = own.map(|name| format!("certificate:{name}"));
                with_aliases(self.to_string(), issuers.chain(own))
            }
            Self::Token(name) => with_aliases(self.to_string(), [format!("token:{name}")]),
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
            _ => {
                return Err(format!(
                    "who = {text:?}: expected \"anyone\", \"certificate:NAME\", \"ca:NAME\" or \
                     \"token:NAME\""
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
            (Self::Token(glob), Identity::Token(name)) => glob.fits(name),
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
            | (Self::Token(own), Self::Token(other)) => own.fits(other.pattern()),
            _ => false,
        }
    }

    /// Returns the token pattern if it refers to a specific token or issuer, which the document
    /// must then define.
    pub(super) fn token(&self) -> Option<&str> {
        let Self::Token(glob) = self else {
            return None;
        };
        let name = glob.pattern();
        let (start, _) = name.split_once(':').unwrap_or((name, ""));
        (!start.contains('*')).then_some(name)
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
        }
    }
}

#[cfg(test)]
mod tests {
    use weir_state::identity::{IdentityPattern, displayed};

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
