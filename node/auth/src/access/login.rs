//! The `[login]` table, and the calls to its OpenID Connect provider: the authorization code flow
//! with PKCE.
//!
//! The provider is called only while somebody signs in, so builds never depend on it.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, anyhow, ensure};
use oauth2::{
    AuthType, AuthUrl, AuthorizationCode, ClientId, ClientSecret, CsrfToken, ExtraTokenFields,
    HttpRequest, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, Scope, StandardRevocableToken,
    StandardTokenResponse, TokenResponse, TokenUrl,
    basic::{
        BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse,
        BasicTokenType,
    },
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use weir_core::{task::spawn_blocking, text_file, types::units::parse_seconds};
use weir_metadata::client_tokens::Person;
use weir_net::token::clean_token;

use super::{
    Access, Attempt, claims,
    document::{INVALID_NAME, is_label},
    https::{self, SecureUrl},
    jwt::{self, Payload},
};

const DEFAULT_LIFETIME: &str = "24h";
const MAX_LIFETIME_DAYS: u32 = 90;
const DEFAULT_SCOPES: [&str; 2] = ["profile", "email"];

/// Time for which the provider's metadata is reused.
const METADATA_LIFETIME: Duration = Duration::from_secs(600);

/// The limit that OpenID Connect sets for a subject.
const MAX_SUBJECT_BYTES: usize = 255;

/// The claims that are not stored, because they describe the ID token or are of no use in rules.
const IGNORED_CLAIMS: &str = "iss aud azp exp iat nbf jti sid nonce at_hash c_hash s_hash auth_time \
    session_state typ updated_at picture profile website locale zoneinfo aio rh uti";

type Client = oauth2::Client<
    BasicErrorResponse,
    StandardTokenResponse<IdToken, BasicTokenType>,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LoginEntry {
    name: String,
    issuer: String,
    client_id: String,
    client_secret_file: Option<PathBuf>,
    url: String,
    scopes: Option<Vec<String>>,
    lifetime: Option<String>,
}

/// The identity provider through which people sign in.
#[derive(Debug)]
pub(super) struct Login {
    pub(super) name: String,
    pub(super) issuer: String,
    client_id: String,
    client_secret_file: Option<PathBuf>,
    /// The cluster's address in a browser. A request's `Host` header cannot be trusted with that.
    pub(super) url: String,
    scopes: Vec<String>,
    pub(super) lifetime_seconds: u32,
    /// This blocking mutex is held only to copy or replace its value.
    metadata: Mutex<Option<(Instant, Arc<Metadata>)>>,
}

#[derive(Deserialize, Debug)]
struct Metadata {
    issuer: String,
    authorization_endpoint: AuthUrl,
    token_endpoint: TokenUrl,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

#[derive(Serialize, Deserialize, Debug)]
struct IdToken {
    id_token: String,
}

impl ExtraTokenFields for IdToken {}

impl LoginEntry {
    pub(super) fn read(self) -> Result<Login, String> {
        if !is_label(&self.name) {
            return Err(format!("name: {INVALID_NAME}"));
        }
        for (key, url) in [("issuer", &self.issuer), ("url", &self.url)] {
            SecureUrl::parse(url).map_err(|fault| format!("{key}: {fault}"))?;
            if url.contains(['?', '#']) || url.contains("/.well-known/") {
                return Err(format!(
                    "{key}: expected a URL without a query, and without /.well-known/"
                ));
            }
        }
        if self
            .client_secret_file
            .as_deref()
            .is_some_and(Path::is_relative)
        {
            return Err(
                "client_secret_file must be an absolute path, because each node reads it".into(),
            );
        }
        let lifetime = parse_seconds(self.lifetime.as_deref().unwrap_or(DEFAULT_LIFETIME));
        let lifetime_seconds = lifetime.map_err(|error| format!("lifetime = {error}"))?;
        if !(1..=MAX_LIFETIME_DAYS * 86_400).contains(&lifetime_seconds) {
            return Err(format!(
                "lifetime: expected a time of up to {MAX_LIFETIME_DAYS}d"
            ));
        }
        let mut scopes = self
            .scopes
            .unwrap_or_else(|| DEFAULT_SCOPES.map(String::from).into());
        scopes.retain(|scope| scope != "openid");
        scopes.insert(0, "openid".into());
        let url = self
            .url
            .trim()
            .trim_end_matches('/')
            .trim_end_matches("/ui/callback")
            .trim_end_matches("/ui");
        Ok(Login {
            name: self.name,
            issuer: self.issuer.trim().into(),
            client_id: self.client_id.trim().into(),
            client_secret_file: self.client_secret_file,
            url: url.into(),
            scopes,
            lifetime_seconds,
            metadata: Mutex::default(),
        })
    }
}

impl Access {
    /// Returns the name of the identity provider and the cluster's URL, if people can sign in.
    #[must_use]
    pub fn login(&self) -> Option<(&str, &str)> {
        self.login.as_ref().map(|login| (&*login.name, &*login.url))
    }

    /// Tries a provider or a secret file that `previous` does not have, and returns why it fails.
    pub async fn try_new_login(&self, previous: &Self) -> Option<String> {
        let login = self.login.as_ref()?;
        let is_same = |other: &Arc<Login>| {
            (&other.issuer, &other.client_secret_file) == (&login.issuer, &login.client_secret_file)
        };
        if previous.login.as_ref().is_some_and(is_same) {
            return None;
        }
        let error = tokio::try_join!(login.secret(), login.metadata()).err()?;
        Some(format!("nobody can sign in yet: {error:#}"))
    }
}

impl Login {
    /// Returns the provider's page on which an attempt begins.
    pub(super) async fn authorization_url(&self, attempt: &Attempt) -> anyhow::Result<String> {
        let endpoint = self.metadata().await?.authorization_endpoint.clone();
        secure(&endpoint)?;
        let challenge = PkceCodeChallenge::from_code_verifier_sha256(&verifier(attempt));
        let (url, _) = self
            .client()?
            .set_auth_uri(endpoint)
            .authorize_url(|| CsrfToken::new(attempt.state()))
            .add_scopes(self.scopes.iter().cloned().map(Scope::new))
            .add_extra_param("nonce", attempt.derive("nonce"))
            .set_pkce_challenge(challenge)
            .url();
        Ok(url.into())
    }

    /// Redeems the provider's authorization code, and returns who has signed in.
    pub(super) async fn redeem(&self, attempt: &Attempt, code: &str) -> anyhow::Result<Person> {
        let metadata = self.metadata().await?;
        let mut client = self
            .client()?
            .set_token_uri(metadata.token_endpoint.clone());
        if let Some(secret) = self.secret().await? {
            client = client.set_client_secret(secret);
        }
        let methods = metadata.token_endpoint_auth_methods_supported.as_ref();
        if methods.is_some_and(|all| all.iter().all(|text| text != "client_secret_basic")) {
            client = client.set_auth_type(AuthType::RequestBody);
        }
        let request = client
            .exchange_code(AuthorizationCode::new(code.into()))
            .set_pkce_verifier(verifier(attempt));
        let response = request
            .request_async(&send)
            .await
            .context("the provider did not accept the code")?;

        let keys = secure(&metadata.jwks_uri)?;
        let token = &response.extra_fields().id_token;
        let mut payload = jwt::verify_id_token(keys, &self.issuer, &self.client_id, token).await?;
        self.check_binding(&payload, attempt)?;
        // Many providers send groups only from this endpoint.
        if let Some(url) = &metadata.userinfo_endpoint {
            let body = secure(url)?
                .get(&[], Some(response.access_token().secret()))
                .await;
            let mut more: Payload =
                serde_json::from_slice(&body.context("cannot fetch the user info")?)
                    .context("the user info is not a JSON object")?;
            ensure!(
                jwt::subject(&more) == jwt::subject(&payload),
                "the user info is about somebody else"
            );
            more.extend(payload);
            payload = more;
        }
        self.person(payload)
    }

    /// Checks that an ID token was issued to this cluster, for this attempt.
    fn check_binding(&self, payload: &Payload, attempt: &Attempt) -> anyhow::Result<()> {
        let has = |claim, expected: &str| payload.get(claim).map(|value| value == expected);
        ensure!(
            has("nonce", &attempt.derive("nonce")) == Some(true),
            "the ID token has the wrong nonce"
        );
        let audiences = payload
            .get("aud")
            .and_then(|value| value.as_array())
            .map_or(1, Vec::len);
        ensure!(
            has("azp", &self.client_id).unwrap_or(audiences == 1),
            "the ID token was issued to another client"
        );
        Ok(())
    }

    pub(super) fn person(&self, mut payload: Payload) -> anyhow::Result<Person> {
        let subject = jwt::subject(&payload).to_owned();
        ensure!(
            subject.len() <= MAX_SUBJECT_BYTES,
            "the subject is longer than {MAX_SUBJECT_BYTES} bytes"
        );
        // A rule that denies a group would otherwise miss its members.
        let omitted = payload
            .get("_claim_names")
            .and_then(|value| value.get("groups"));
        ensure!(
            omitted.is_none(),
            "the provider has left out your groups; make it send only those that the rules name"
        );
        payload.retain(|name, _| IGNORED_CLAIMS.split(' ').all(|part| part != name));
        let mut claims = claims::of_payload(payload);
        let unverified_email = match claims.get("email_verified") {
            Some(values) if *values == ["true"] => None,
            _ => claims.remove("email").and_then(|mut values| values.pop()),
        };
        Ok(Person {
            issuer: self.issuer.clone(),
            subject,
            claims,
            unverified_email,
            matches: None,
        })
    }

    /// Returns the name that follows `person:` in rules.
    pub(super) fn name_of(&self, person: &Person) -> String {
        format!("{}:{}", self.name, person.subject)
    }

    fn client(&self) -> anyhow::Result<Client> {
        let callback = RedirectUrl::new(format!("{}/ui/callback", self.url))?;
        Ok(Client::new(ClientId::new(self.client_id.clone())).set_redirect_uri(callback))
    }

    async fn metadata(&self) -> anyhow::Result<Arc<Metadata>> {
        let cached = self.metadata.lock().clone();
        if let Some((_, metadata)) = cached.filter(|(at, _)| at.elapsed() < METADATA_LIFETIME) {
            return Ok(metadata);
        }
        let url = secure(&format!(
            "{}/.well-known/openid-configuration",
            self.issuer.trim_end_matches('/')
        ))?;
        let body = url
            .get(&[], None)
            .await
            .with_context(|| format!("cannot fetch {url}"))?;
        let metadata: Arc<Metadata> = serde_json::from_slice(&body)
            .with_context(|| format!("{url} is not an OpenID configuration"))?;
        ensure!(
            metadata.issuer == self.issuer,
            "the provider calls itself {:?}, so issuer must be exactly that",
            metadata.issuer
        );
        *self.metadata.lock() = Some((Instant::now(), Arc::clone(&metadata)));
        Ok(metadata)
    }

    /// Reads the client secret. It must be one word, so that a wrong path cannot leak a key.
    async fn secret(&self) -> anyhow::Result<Option<ClientSecret>> {
        let Some(path) = self.client_secret_file.clone() else {
            return Ok(None);
        };
        let secret = spawn_blocking(move || {
            ensure!(path.metadata()?.is_file(), "it is not a regular file");
            let secret = clean_token(&text_file::read(&path)?)?;
            ensure!(!secret.contains(char::is_whitespace), "expected one word");
            Ok(ClientSecret::new(secret))
        });
        secret
            .await?
            .map(Some)
            .context("cannot use client_secret_file")
    }
}

fn verifier(attempt: &Attempt) -> PkceCodeVerifier {
    PkceCodeVerifier::new(attempt.derive("verifier"))
}

fn secure(url: &str) -> anyhow::Result<SecureUrl> {
    SecureUrl::parse(url).map_err(|fault| anyhow!("the provider names {url:?}: {fault}"))
}

async fn send(request: HttpRequest) -> io::Result<oauth2::HttpResponse> {
    let response = https::send(&[], request.map(Into::into)).await;
    Ok(response.map_err(io::Error::other)?.map(Into::into))
}
