//! Signs people in, and creates their client tokens.
//!
//! Nodes store nothing about an attempt, so each step may go to any node. The browser or the
//! terminal holds one secret, from which the state, the nonce and the PKCE verifier are derived. No
//! existing credential plays a part, so a token cannot renew itself
//! (docs/design/operations.md#signing-in).

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use oauth2::url::form_urlencoded;
use tokio::sync::{Semaphore, SemaphorePermit};
use weir_core::types::printable::printable;
use weir_metadata::{
    Command, Response,
    client_tokens::{Claims, ClientToken, Person},
    consensus::{Consensus, cluster_now},
};

use super::{
    Access, AccessSource, Identity, Principal, document::sha256, identity::Who, login::Login,
    new_token, token_hash,
};

/// Maximum number of sign-ins for which a node calls the provider at once. Anybody can start one.
const MAX_CONCURRENT_SIGN_INS: usize = 16;

/// Maximum size of the provider's response, and of one stored token.
const MAX_BYTES: usize = 16 << 10;

/// Maximum number of values of one claim that an error shows.
const MAX_SHOWN_VALUES: usize = 20;

/// The start of the state of an attempt from a terminal.
const TERMINAL_PREFIX: &str = "terminal.";

/// Where the secret of an attempt is held.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Channel {
    Browser,
    Terminal,
}

/// One attempt to sign in.
pub struct Attempt {
    pub channel: Channel,
    pub secret: String,
}

pub struct SignedIn {
    pub token: String,
    pub identity: Identity,
    pub expires_at: u64,
    pub lifetime_seconds: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum SignInError {
    #[error("the access rules have no [login], so ask an operator for a token")]
    NotConfigured,
    #[error("{0}")]
    Rejected(String),
    #[error("{0}")]
    Unavailable(String),
}

/// The sign-in service of a node.
pub struct SignIn {
    pub access: AccessSource,
    consensus: Arc<dyn Consensus>,
    permits: Semaphore,
}

impl Attempt {
    pub(super) fn derive(&self, purpose: &str) -> String {
        BASE64.encode(sha256(&format!("weir {purpose} {}", self.secret)))
    }

    pub(super) fn state(&self) -> String {
        let prefix = if self.channel == Channel::Terminal {
            TERMINAL_PREFIX
        } else {
            ""
        };
        format!("{prefix}{}", &self.derive("state")[..22])
    }

    /// Returns the code to paste, if the provider's response `query` is for a terminal.
    pub fn code_for_terminal(query: &str) -> Result<Option<String>, SignInError> {
        let fields = fields(query)?;
        let is_terminal = fields
            .get("state")
            .is_some_and(|text| text.starts_with(TERMINAL_PREFIX));
        Ok(is_terminal.then(|| BASE64.encode(query)))
    }

    /// Returns the authorization code, if the response belongs to this attempt.
    pub(super) fn authorization_code(
        &self,
        response: &str,
        login: &Login,
    ) -> Result<String, SignInError> {
        let mut fields = match self.channel {
            Channel::Browser => fields(response)?,
            Channel::Terminal => {
                let query = BASE64
                    .decode(response)
                    .ok()
                    .and_then(|bytes| String::from_utf8(bytes).ok());
                fields(&query.ok_or_else(|| rejected("the code is incomplete; copy all of it"))?)?
            }
        };
        if fields.get("state") != Some(&self.state()) {
            return Err(rejected(
                "the state belongs to another attempt to sign in; start again",
            ));
        }
        if fields.get("iss").is_some_and(|text| *text != login.issuer) {
            return Err(rejected("the response is from another issuer"));
        }
        fields
            .remove("code")
            .ok_or_else(|| rejected("the provider has sent no code"))
    }
}

fn fields(query: &str) -> Result<HashMap<String, String>, SignInError> {
    if query.len() > MAX_BYTES {
        return Err(rejected(&format!(
            "the response exceeds {} KiB",
            MAX_BYTES >> 10
        )));
    }
    let fields: HashMap<_, _> = form_urlencoded::parse(query.as_bytes())
        .into_owned()
        .collect();
    // Anybody can write a link with this error, so no free text is shown.
    match fields
        .get("error")
        .map(|text| text.matches(|c: char| c.is_ascii_lowercase() || c == '_'))
    {
        Some(code) => Err(rejected(&format!(
            "the provider reports {}",
            String::from_iter(code.take(40))
        ))),
        None => Ok(fields),
    }
}

fn rejected(reason: &str) -> SignInError {
    SignInError::Rejected(printable(reason).into())
}

fn unavailable(reason: impl std::fmt::Display) -> SignInError {
    SignInError::Unavailable(printable(&format!("cannot sign in now: {reason:#}")).into())
}

impl SignIn {
    #[must_use]
    pub fn new(access: AccessSource, consensus: Arc<dyn Consensus>) -> Arc<Self> {
        Arc::new(Self {
            access,
            consensus,
            permits: Semaphore::new(MAX_CONCURRENT_SIGN_INS),
        })
    }

    /// Returns a new attempt, and the provider's page on which it continues.
    pub async fn begin(&self, channel: Channel) -> Result<(Attempt, String), SignInError> {
        let (_, login, _permit) = self.admit()?;
        let attempt = Attempt {
            channel,
            secret: new_token(),
        };
        let url = login
            .authorization_url(&attempt)
            .await
            .map_err(unavailable)?;
        Ok((attempt, url))
    }

    /// Creates a person's token. `response` is the query with which the provider has sent the
    /// browser back, or the code that was pasted into the terminal.
    pub async fn finish(&self, attempt: &Attempt, response: &str) -> Result<SignedIn, SignInError> {
        let (rules, login, _permit) = self.admit()?;
        let code = attempt.authorization_code(response, &login)?;
        let person = login
            .redeem(attempt, &code)
            .await
            .map_err(|error| rejected(&format!("{error:#}")))?;
        let now = cluster_now(&*self.consensus);
        let (signed_in, name, command) = issue(&rules, &login, person, now)?;
        if let Response::Refused { reason } =
            self.consensus.propose(command).await.map_err(unavailable)?
        {
            return Err(unavailable(reason));
        }
        let identity = signed_in.identity.to_string();
        tracing::info!(?identity, token = ?name, "a person has signed in");
        self.access.with_token(&signed_in.token).await;
        Ok(signed_in)
    }

    fn admit(&self) -> Result<(Arc<Access>, Arc<Login>, SemaphorePermit<'_>), SignInError> {
        let rules = self
            .access
            .now()
            .ok_or_else(|| unavailable("this node is starting"))?
            .rules;
        let login = rules.login.clone().ok_or(SignInError::NotConfigured)?;
        let permit = self
            .permits
            .try_acquire()
            .map_err(|_| unavailable("too many people are signing in"))?;
        Ok((rules, login, permit))
    }
}

/// Returns a new token for a person, its name, and the command that stores it.
pub(super) fn issue(
    rules: &Access,
    login: &Login,
    mut person: Person,
    now: u64,
) -> Result<(SignedIn, String, Command), SignInError> {
    let principal = Principal::new(login.name_of(&person), None, person.claims.clone());
    // The slash keeps the name distinct from those that operators choose. The part before it is
    // also the only record of the person's name.
    let name = format!(
        "{}/{}",
        printable(principal.personal_name()),
        &new_token()[..6]
    );
    let identity = Identity::Person(principal);
    check_admitted(rules, &identity, &person.claims)?;

    let checklist = Some(rules.reduce(&mut person).into());
    let token = new_token();
    let expires_at = now + u64::from(login.lifetime_seconds);
    let stored = ClientToken {
        sha256: token_hash(&token),
        created_at: now,
        expires_at: Some(expires_at),
        role: None,
        person: Some(person),
    };
    if stored.bytes("") > MAX_BYTES {
        return Err(rejected(&format!(
            "your claims exceed {} KiB; the provider should send fewer values",
            MAX_BYTES >> 10
        )));
    }
    let command = Command::SignIn {
        name: name.clone(),
        token: stored.into(),
        checklist,
    };
    let signed_in = SignedIn {
        token,
        identity,
        expires_at,
        lifetime_seconds: login.lifetime_seconds,
    };
    Ok((signed_in, name, command))
}

/// Fails unless a rule grants something to this person, and not merely to anyone. The error shows
/// the person's values of the claims that the rules for them name.
fn check_admitted(rules: &Access, identity: &Identity, claims: &Claims) -> Result<(), SignInError> {
    let is_explicit = |who: &Who| *who != Who::Anyone && who.matches(identity);
    let mut deciding = rules.deciding_rules(identity);
    if deciding.any(|rule| rule.may.is_some() && rule.who.iter().any(is_explicit)) {
        return Ok(());
    }
    let own = rules
        .rules
        .iter()
        .filter(|rule| rule.who.iter().any(is_explicit));
    let names: BTreeSet<_> = own
        .flat_map(|rule| &rule.claims)
        .flat_map(|conditions| conditions.0.keys())
        .collect();
    let mut reason = format!("no access rule lets {identity} sign in");
    for (index, name) in names.into_iter().enumerate() {
        let values = claims.get(name).map_or(&[][..], Vec::as_slice);
        let (shown, rest) = values.split_at(values.len().min(MAX_SHOWN_VALUES));
        let joint = if index == 0 { ", who has" } else { "," };
        reason += &format!("{joint} {name} = {shown:?}");
        reason.extend((!rest.is_empty()).then(|| format!(" and {} more", rest.len())));
    }
    Err(rejected(&reason))
}
