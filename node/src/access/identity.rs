//! Identities that callers have proven, and patterns for them.

use std::{fmt, sync::Arc};

use weir_cluster::{NodeId, words::glob::Glob};

use crate::tls::CertificateNames;

/// The identity of a caller.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Identity {
    /// It has shown no credentials.
    Anonymous,
    /// By a client certificate.
    Certificate(Arc<CertificateNames>),
    /// By a token of the access rules, which has this name, or one that another service
    /// has signed: `ISSUER:SUBJECT`.
    Token(Arc<str>),
    /// Another node, by its certificate.
    Node(NodeId),
    /// Its credentials are not accepted, for this reason.
    Rejected(&'static str),
}

/// `ci.example`, `token:laptops`, `anonymous`.
impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => f.write_str("anonymous"),
            Self::Certificate(names) => write!(f, "certificate:{names}"),
            Self::Token(name) => write!(f, "token:{name}"),
            Self::Node(id) => write!(f, "node:{id}"),
            Self::Rejected(_) => f.write_str("rejected"),
        }
    }
}

/// A pattern for identities, as in `who` of a rule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Who {
    Anyone,
    /// Any name in a client certificate.
    Certificate(Glob),
    /// The common name of the CA that issued a client certificate.
    Ca(Glob),
    Token(Glob),
}

impl Who {
    /// Reads a pattern; an error says what is expected.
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

    pub(super) fn fits(&self, identity: &Identity) -> bool {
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

    /// The name of a token, if it says which token or which issuer has to exist.
    pub(super) fn token(&self) -> Option<&str> {
        let Self::Token(glob) = self else {
            return None;
        };
        let name = glob.pattern();
        let (start, _) = name.split_once(':').unwrap_or((name, ""));
        (!start.contains('*')).then_some(name)
    }
}
