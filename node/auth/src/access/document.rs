//! Parsing of the TOML document in which operators write the access rules.

use std::{borrow::Cow, collections::HashMap};

use serde::Deserialize;
use sha2::{Digest, Sha256};
use weir_core::types::{toml_error::toml_message, units::deserialize};

use super::{
    Permission,
    decision::CallerLimits,
    identity::Who,
    isolation::{Instance, InstanceEntry},
    jwt::{self, Issuer, IssuerEntry, TokenError},
};

/// Maximum length of a token name in bytes. The name is stored with every ref that the token
/// pushes.
const MAX_NAME_BYTES: usize = 64;

const INVALID_NAME: &str = "expected a name of letters, digits, - _ . and @";
const DUPLICATE_NAME: &str = "this name is defined twice";

/// The access rules of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Access {
    pub(super) rules: Vec<Rule>,
    /// Token names, keyed by the SHA-256 of the token's secret.
    pub(super) tokens: HashMap<[u8; 32], String>,
    /// The identity providers whose signed tokens (JWTs) are accepted.
    pub(super) issuers: Vec<Issuer>,
    /// Per-instance settings, such as whether an instance's blobs are isolated.
    pub(super) instances: Vec<Instance>,
    /// Whether this node denies anonymous callers regardless of the rules.
    pub(super) denies_anonymous: bool,
    /// A description of the first key or spelling in the document that nodes before cluster version
    /// 6 would reject.
    #[doc(hidden)]
    pub newer_syntax: Option<String>,
}

/// One access rule. An unset instance or port matches every instance or port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Rule {
    pub(super) who: Vec<Who>,
    /// The instance that the rule applies to, including the instances nested below it.
    pub(super) instance: Option<String>,
    /// The node's port that the caller must have connected to.
    pub(super) port: Option<u16>,
    /// The permission that the rule grants, or `None` for no access.
    pub(super) may: Option<Permission>,
    /// Whether unauthorized uploads and pushes are acknowledged and discarded instead of rejected.
    pub(super) skips: bool,
    pub(super) limits: CallerLimits,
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
}

/// The schema of the access rules document, for files that embed it as a section.
#[doc(hidden)]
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
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleEntry {
    who: OneOrMore,
    instance: Option<String>,
    port: Option<u16>,
    may: OneOrMore,
    #[serde(default)]
    denied: DeniedEntry,
    requests_per_second: Option<u64>,
    bytes_per_second: Option<Rate>,
    pinned_bytes: Option<Size>,
}

#[derive(Clone, Copy, Deserialize)]
struct Rate(#[serde(deserialize_with = "deserialize::rate")] u64);

#[derive(Clone, Copy, Deserialize)]
struct Size(#[serde(deserialize_with = "deserialize::bytes")] u64);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string, or a list of strings")]
enum OneOrMore {
    One(String),
    More(Vec<String>),
}

impl OneOrMore {
    fn all(&self) -> &[String] {
        match self {
            Self::One(one) => std::slice::from_ref(one),
            Self::More(more) => more,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum DeniedEntry {
    #[default]
    Refuse,
    Skip,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TokenEntry {
    pub(super) name: String,
    /// The SHA-256 of the token's secret, in hexadecimal.
    pub(super) sha256: String,
}

impl Access {
    /// Parses an access rules document. An empty document has no rules, which allows everybody to
    /// do everything.
    pub fn parse(text: &str) -> Result<Self, DocumentError> {
        let document: Document = toml::from_str(text)
            .map_err(|error| DocumentError::Toml(toml_message(&error, text)))?;
        let newer_syntax = document.newer_syntax();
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
        let is_known = |name: &str| match name.split_once(':') {
            Some((issuer, _)) => issuers.iter().any(|known| known.name == issuer),
            None => tokens.values().any(|known| known == name),
        };
        let mut rules = Vec::new();
        for (index, entry) in document.rules.into_iter().enumerate() {
            let rule = entry.read(is_known).map_err(|fault| DocumentError::Rule {
                number: index + 1,
                fault,
            })?;
            rules.push(rule);
        }
        Ok(Self {
            rules,
            tokens,
            issuers,
            instances,
            denies_anonymous: false,
            newer_syntax,
        })
    }

    /// Rejects rules whose instance looks like a pattern. Such a rule never matches, so a deny rule
    /// would silently have no effect. Call this only for new documents, because a node that cannot
    /// parse the committed rules denies all requests.
    #[doc(hidden)]
    pub fn check_instances(self) -> Result<Self, DocumentError> {
        for (number, rule) in (1..).zip(&self.rules) {
            if let Some(name) = &rule.instance
                && (name.contains('*') || name.ends_with('/'))
            {
                let fault = format!(
                    "instance = {name:?}: expected a name without * or a trailing /; a rule also \
                     applies to the instances below it"
                );
                return Err(DocumentError::Rule { number, fault });
            }
        }
        Ok(self)
    }

    /// Returns `true` if any rule sets a rate limit or a pin quota.
    #[doc(hidden)]
    pub fn limits_callers(&self) -> bool {
        self.rules
            .iter()
            .any(|rule| rule.limits != CallerLimits::default())
    }

    #[doc(hidden)]
    pub fn limits_pins(&self) -> bool {
        self.rules
            .iter()
            .any(|rule| rule.limits.pinned_bytes.is_some())
    }

    /// Returns the names of all tokens, in arbitrary order.
    #[doc(hidden)]
    pub fn token_names(&self) -> impl Iterator<Item = &str> {
        self.tokens.values().map(String::as_str)
    }

    /// Returns `true` if `token` is the secret of one of the document's tokens.
    #[doc(hidden)]
    pub fn has_secret(&self, token: &str) -> bool {
        self.tokens.contains_key(&sha256(token))
    }

    /// Authenticates a token. Returns its name, or the reason why it is rejected.
    pub(crate) fn token_name(&self, token: &str) -> Result<Cow<'_, str>, TokenError> {
        // The lookup is by hash, so its timing reveals nothing about the stored secrets.
        match self.tokens.get(&sha256(token)) {
            Some(name) => Ok(Cow::Borrowed(name)),
            None => jwt::verify(&self.issuers, token).map(Cow::Owned),
        }
    }
}

impl Document {
    fn newer_syntax(&self) -> Option<String> {
        let rules = self.rules.iter().filter_map(RuleEntry::newer_syntax);
        let issuers = self.issuers.iter().filter_map(IssuerEntry::newer_syntax);
        let instances = self
            .instances
            .iter()
            .filter_map(InstanceEntry::newer_syntax);
        rules.chain(issuers).chain(instances).next()
    }
}

impl RuleEntry {
    /// Returns the permission that the rule grants. If the rule lists several, returns the highest.
    fn may(&self) -> Result<Option<Permission>, String> {
        let permissions = self.may.all().iter().map(|name| Permission::parse(name));
        let permissions: Vec<_> = permissions
            .collect::<Result<_, _>>()
            .map_err(|fault| format!("may = {fault}"))?;
        match permissions.iter().max() {
            Some(Some(_)) if permissions.contains(&None) => {
                Err("may lists \"nothing\" beside a permission".into())
            }
            Some(highest) => Ok(*highest),
            None => Err(
                "may is an empty list; write \"nothing\", or a permission such as \"pull\"".into(),
            ),
        }
    }

    fn newer_syntax(&self) -> Option<String> {
        let name = self.may().ok()?.map_or("nothing", Permission::name);
        match &self.may {
            OneOrMore::One(written) if written == name => None,
            OneOrMore::One(written) => Some(format!("may = {written:?} (write {name:?})")),
            OneOrMore::More(written) => Some(format!("may = {written:?} (write {name:?})")),
        }
    }

    fn read(self, is_known: impl Fn(&str) -> bool) -> Result<Rule, String> {
        let who: Vec<Who> = self
            .who
            .all()
            .iter()
            .map(|name| Who::parse(name))
            .collect::<Result<_, _>>()?;
        if who.is_empty() {
            return Err("who is an empty list".into());
        }
        for name in who.iter().filter_map(Who::token) {
            if !is_known(name) {
                return Err(match name.split_once(':') {
                    Some((issuer, _)) => format!("there is no [[jwt]] with the name {issuer:?}"),
                    None => {
                        format!(
                            "there is no token {name:?}; create it with `weir client-token create {name}` \
                             or, if it was revoked, remove it from the rule"
                        )
                    }
                });
            }
        }
        let limits = CallerLimits {
            requests_per_second: self.requests_per_second,
            bytes_per_second: self.bytes_per_second.map(|it| it.0),
            pinned_bytes: self.pinned_bytes.map(|it| it.0),
        };
        if [limits.requests_per_second, limits.bytes_per_second].contains(&Some(0)) {
            return Err(
                "a rate of 0 would never let a request through; leave the key out for no \
                        limit, or write may = \"nothing\""
                    .into(),
            );
        }
        Ok(Rule {
            limits,
            who,
            may: self.may()?,
            instance: self.instance,
            port: self.port,
            skips: self.denied == DeniedEntry::Skip,
        })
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

fn sha256(text: &str) -> [u8; 32] {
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
