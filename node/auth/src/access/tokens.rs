//! Client tokens as a node checks them: those in the access rules, and those in the cluster state.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use rand::distr::{Alphanumeric, SampleString};
use weir_core::clock::unix_now;
use weir_metadata::{
    ClusterState,
    client_tokens::{Claims, ClientToken, ClientTokens, TokenEdit},
};

use super::{
    Access, DocumentError, Identity, Principal,
    document::{INVALID_NAME, hash_of, is_label, sha256},
    identity::Who,
    jwt::{self, TokenError},
};

/// Number of letters and digits in a token, which gives 256 random bits.
const TOKEN_CHARACTERS: usize = 43;

/// A client token, without its secret.
#[derive(Clone, Debug)]
pub struct Credential {
    pub name: String,
    pub identity: Identity,
    pub expires_at: Option<u64>,
    /// The Unix time at which this node last saw the token, or 0.
    used_at: Arc<AtomicU64>,
}

/// Returns a new random token. It is alphanumeric, so no shell or program mistakes it for an
/// option.
#[must_use]
pub fn new_token() -> String {
    Alphanumeric.sample_string(&mut rand::rng(), TOKEN_CHARACTERS)
}

impl Credential {
    pub(super) fn of_document(name: &str) -> Self {
        Self {
            name: name.into(),
            identity: Identity::Token(name.into()),
            expires_at: None,
            used_at: Arc::default(),
        }
    }

    /// Returns the Unix time at which this node last saw the token.
    #[must_use]
    pub fn used_at(&self) -> Option<u64> {
        Some(self.used_at.load(Relaxed)).filter(|at| *at > 0)
    }
}

impl Access {
    /// Returns a cluster's rules with all its tokens.
    pub fn of_state(state: &ClusterState) -> Result<Self, DocumentError> {
        Ok(Self::read(&state.access.text)?.with_tokens(&state.client_tokens))
    }

    /// Adds the tokens that are stored beside the document.
    #[must_use]
    pub fn with_tokens(mut self, tokens: &ClientTokens) -> Self {
        for (name, token) in tokens.by_name.iter() {
            let credential = Credential {
                name: name.clone(),
                identity: self.identity_of(name, token, tokens),
                expires_at: token.expires_at,
                used_at: Arc::default(),
            };
            self.credentials
                .extend(hash_of(&token.sha256).map(|hash| (hash, credential)));
        }
        self
    }

    fn identity_of(&self, name: &str, token: &ClientToken, tokens: &ClientTokens) -> Identity {
        match (&token.person, &self.login) {
            (None, _) => Identity::Token(Principal::new(
                name.into(),
                token.role.clone(),
                Claims::new(),
            )),
            (Some(person), Some(login)) if login.issuer == person.issuer => Identity::Person(
                Principal::of_person(login.name_of(person), name, person, tokens),
            ),
            _ => Identity::Rejected(
                "the token is from an identity provider that is no longer trusted",
            ),
        }
    }

    /// Takes over the uses that were seen under the previous rules.
    pub(super) fn follow_uses(&mut self, previous: &Self) {
        for (hash, credential) in &mut self.credentials {
            if let Some(known) = previous.credentials.get(hash) {
                credential.used_at = Arc::clone(&known.used_at);
            }
        }
    }

    /// Returns all client tokens, in arbitrary order.
    pub fn credentials(&self) -> impl Iterator<Item = &Credential> {
        self.credentials.values()
    }

    #[must_use]
    pub fn credential(&self, name: &str) -> Option<&Credential> {
        self.credentials()
            .find(|credential| credential.name == name)
    }

    /// Authenticates a client token or a JWT.
    pub(super) fn authenticate(&self, token: &str) -> Result<Identity, TokenError> {
        // The lookup is by hash, so its timing reveals nothing about the stored secrets.
        let Some(credential) = self.credentials.get(&sha256(token)) else {
            return jwt::verify(&self.issuers, token).map(Identity::Token);
        };
        let now = unix_now();
        // Even storing the same value would invalidate it in the other cores' caches.
        if credential.used_at.load(Relaxed) != now {
            credential.used_at.store(now, Relaxed);
        }
        match &credential.identity {
            _ if credential.expires_at.is_some_and(|at| at <= now) => Err(TokenError::Expired),
            Identity::Rejected(reason) => Err(TokenError::Invalid(reason)),
            identity => Ok(identity.clone()),
        }
    }

    /// Rejects rules that name an unknown token, and two tokens with the same name. Call this only
    /// for new documents.
    pub fn check_token_names(self) -> Result<Self, DocumentError> {
        let mut names = HashSet::new();
        let stored = self
            .credentials
            .iter()
            .filter(|(hash, _)| !self.tokens.contains_key(*hash));
        let mut all = stored
            .map(|(_, credential)| &*credential.name)
            .chain(self.token_names());
        if let Some(name) = all.find(|name| !names.insert(*name)) {
            let fault = "`weir client-token create` has made a token of this name; revoke it first";
            return Err(DocumentError::Token {
                name: name.into(),
                fault,
            });
        }
        drop(all);
        for rule in &self.rules {
            if let Some(name) = rule
                .who
                .iter()
                .filter_map(Who::token)
                .find(|text| !names.contains(text))
            {
                let fault = format!(
                    "there is no token {name:?}; create it with `weir client-token create {name}` \
                     or, if it was revoked, remove it from the rule"
                );
                return Err(DocumentError::Rule {
                    number: rule.number,
                    fault,
                });
            }
        }
        Ok(self)
    }

    /// Validates the tokens that an operator adds.
    pub fn check_edit(edit: &TokenEdit) -> Result<(), DocumentError> {
        for (name, token) in &edit.add {
            let fault = match hash_of(&token.sha256) {
                _ if !is_label(name) => INVALID_NAME,
                _ if token.person.is_some() => "only a sign-in creates a person's token",
                None => "expected sha256 to have 64 hexadecimal digits",
                Some(_) => continue,
            };
            return Err(DocumentError::Token {
                name: name.clone(),
                fault,
            });
        }
        Ok(())
    }
}
