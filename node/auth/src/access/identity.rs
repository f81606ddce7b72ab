//! Identities that callers have proven, and patterns for them.

use std::{fmt, sync::Arc};

use weir_core::{NodeId, types::glob::Glob};

use super::token_hash;
use crate::tls::CertificateNames;

/// Longest name of a token that is shown in full: that of an issuer, and a subject of 255 bytes.
/// It is kept with each ref and result. Rules always match the whole name.
const SHOWN_BYTES: usize = 320;

/// The identity of a caller.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Identity {
    /// It has shown no credentials.
    Anonymous,
    /// By a client certificate.
    Certificate(Arc<CertificateNames>),
    /// By a token of the access rules, which has this name, or one that another service
    /// has signed: `ISSUER:SUBJECT`.
    Token(Arc<str>),
    /// Its token has expired. It may read what anybody may read, and write nothing.
    Expired,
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
            Self::Token(name) if name.len() > SHOWN_BYTES => {
                // The hash keeps names with the same start apart.
                let hash = &token_hash(name)[..16];
                let mut ends = (0..=SHOWN_BYTES - hash.len() - "...".len()).rev();
                let start = ends.find_map(|end| name.get(..end));
                write!(f, "token:{}...{hash}", start.unwrap_or_default())
            }
            Self::Token(name) => write!(f, "token:{name}"),
            Self::Expired => f.write_str("expired"),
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

    /// `true` if it matches everybody whom `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Anyone, _) => true,
            // The `*` of the other pattern can only be matched by the own one.
            (Self::Certificate(own), Self::Certificate(other))
            | (Self::Ca(own), Self::Ca(other))
            | (Self::Token(own), Self::Token(other)) => own.fits(other.pattern()),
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

/// As it is written in a rule.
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
