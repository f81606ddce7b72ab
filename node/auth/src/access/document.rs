//! Parsing of the TOML document in which operators write the access rules.

use std::{collections::HashMap, sync::Arc};

use serde::Deserialize;
use sha2::{Digest, Sha256};

use super::{
    Credential, Permission,
    isolation::{Instance, InstanceEntry},
    jwt::{Issuer, IssuerEntry},
    login::{Login, LoginEntry},
    rule::{Rule, RuleEntry},
};

/// Maximum length of a token name in bytes. The name is stored with every ref that the token
/// pushes.
const MAX_NAME_BYTES: usize = 64;

pub(super) const INVALID_NAME: &str = "expected a name of letters, digits, - _ . and @";
const DUPLICATE_NAME: &str = "this name is defined twice";

/// The access rules of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Access {
    pub(super) rules: Vec<Rule>,
    /// The names of the document's tokens, keyed by the SHA-256 of their secrets.
    pub(super) tokens: HashMap<[u8; 32], String>,
    /// The identity providers whose signed tokens (JWTs) are accepted.
    pub(super) issuers: Vec<Issuer>,
    /// The provider through which people sign in.
    pub(super) login: Option<Arc<Login>>,
    /// All client tokens, keyed in the same way as `tokens`.
    pub(super) credentials: HashMap<[u8; 32], Credential>,
    /// Per-instance settings, such as whether an instance's blobs are isolated.
    pub(super) instances: Vec<Instance>,
    /// `true` in the copy of an empty document that the node's own operator gets.
    pub(super) is_open: bool,
    /// `true` while `--private` still overrides the rules on this node, which ends with the
    /// upgrade to [`ClusterVersion::NEWEST`](weir_metadata::ClusterVersion).
    pub(super) denies_anonymous: bool,
}

/// The reason why an access rules document is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DocumentError {
    #[error("{0}")]
    Toml(String),
    #[error("rule {number}: {fault}")]
    Rule { number: usize, fault: String },
    #[error("token {name:?}: {fault}")]
    Token { name: String, fault: &'static str },
    #[error("jwt {name:?}: {fault}")]
    Issuer { name: String, fault: String },
    #[error("instance {name:?}: {fault}")]
    Instance { name: String, fault: String },
    #[error("login: {0}")]
    Login(String),
}

/// The schema of the access rules document, for files that embed it as a section.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Document {
    #[serde(default, rename = "rule")]
    rules: Vec<RuleEntry>,
    #[serde(default, rename = "token")]
    tokens: Vec<TokenEntry>,
    #[serde(default, rename = "jwt")]
    issuers: Vec<IssuerEntry>,
    #[serde(default, rename = "instance")]
    instances: Vec<InstanceEntry>,
    login: Option<LoginEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TokenEntry {
    pub(super) name: String,
    /// The SHA-256 of the token's secret, in hexadecimal.
    pub(super) sha256: String,
}

impl Access {
    /// Parses an access rules document. An empty document has no rules.
    pub fn parse(text: &str) -> Result<Self, DocumentError> {
        Self::read(text)?.check_token_names()
    }

    /// Like [`Self::parse`], for the rules of a cluster, which may name tokens that they do not
    /// define.
    pub fn read(text: &str) -> Result<Self, DocumentError> {
        let document: Document = toml::from_str(text)
            .map_err(|error| DocumentError::Toml(error.to_string().trim_end().to_owned()))?;
        let mut tokens = HashMap::new();
        for TokenEntry { name, sha256 } in document.tokens {
            let fault = match hash_of(&sha256) {
                _ if !is_label(&name) => INVALID_NAME,
                _ if tokens.values().any(|known| *known == name) => DUPLICATE_NAME,
                Some(hash) if !tokens.contains_key(&hash) => {
                    tokens.insert(hash, name);
                    continue;
                }
                Some(_) => "another token has the same sha256",
                None => "expected sha256 to have 64 hexadecimal digits",
            };
            return Err(DocumentError::Token { name, fault });
        }
        let mut issuers: Vec<Issuer> = Vec::new();
        for entry in document.issuers {
            let name = entry.name.clone();
            let issuer = match () {
                () if !is_label(&name) => Err(INVALID_NAME.into()),
                () if issuers.iter().any(|known| known.name == name) => Err(DUPLICATE_NAME.into()),
                () => entry.read(),
            };
            issuers.push(issuer.map_err(|fault| DocumentError::Issuer { name, fault })?);
        }
        let mut instances = Vec::new();
        for entry in document.instances {
            let name = entry.name.clone();
            let instance = entry.read(&instances);
            let instance = instance.map_err(|fault| DocumentError::Instance { name, fault })?;
            instances.push(instance);
        }
        let login = document
            .login
            .map(LoginEntry::read)
            .transpose()
            .map_err(DocumentError::Login)?;
        let mut access = Self {
            rules: Vec::new(),
            credentials: tokens
                .iter()
                .map(|(hash, name)| (*hash, Credential::of_document(name)))
                .collect(),
            tokens,
            issuers,
            login: login.map(Arc::new),
            instances,
            is_open: false,
            denies_anonymous: false,
        };
        access.check_fallbacks()?;
        for (number, entry) in (1..).zip(document.rules) {
            let rules = entry
                .read(number, &access)
                .map_err(|fault| DocumentError::Rule { number, fault })?;
            access.rules.extend(rules);
        }
        Ok(access)
    }

    /// Returns `true` if any rule grants `monitor`, which nodes before cluster version 16 cannot
    /// read.
    pub fn grants_monitor(&self) -> bool {
        let mut rules = self.rules.iter();
        rules.any(|rule| rule.may == Some(Permission::Monitor))
    }

    pub fn limits_pins(&self) -> bool {
        self.rules
            .iter()
            .any(|rule| rule.limits.pinned_bytes.is_some())
    }

    /// Returns the names of the document's tokens, in arbitrary order.
    pub fn token_names(&self) -> impl Iterator<Item = &str> {
        self.tokens.values().map(String::as_str)
    }

    /// Returns `true` if `token` is the secret of a client token.
    pub fn has_secret(&self, token: &str) -> bool {
        self.credentials.contains_key(&sha256(token))
    }
}

/// Returns `true` if `name` is a valid token name.
pub(crate) fn is_label(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_plain)
}

/// Returns the hexadecimal SHA-256 of a token, as stored in the access rules.
pub fn token_hash(token: &str) -> String {
    let digits = sha256(token).map(|byte| format!("{byte:02x}"));
    digits.concat()
}

pub(super) fn sha256(text: &str) -> [u8; 32] {
    Sha256::digest(text).into()
}

pub(super) fn hash_of(digits: &str) -> Option<[u8; 32]> {
    if digits.len() != 64 || !digits.is_ascii() {
        return None;
    }
    let mut hash = [0; 32];
    for (byte, pair) in hash.iter_mut().zip(digits.as_bytes().chunks(2)) {
        let pair = std::str::from_utf8(pair).ok()?;
        *byte = u8::from_str_radix(pair, 16).ok()?;
    }
    Some(hash)
}
