//! OIDC tokens of GitHub Actions. They expire after five minutes, so a build has to request new
//! ones.

use std::{env, time::Duration};

use anyhow::{Context, anyhow};
use clap::Args;
use jsonwebtoken::dangerous::insecure_decode_claims;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use weir_auth::access::https::SecureUrl;
use weir_core::clock::unix_now;
use weir_net::{retry::Retries, token::clean_token};

/// Variables that the runner sets in a job with the permission `id-token: write`.
const URL_VARIABLE: &str = "ACTIONS_ID_TOKEN_REQUEST_URL";
const SECRET_VARIABLE: &str = "ACTIONS_ID_TOKEN_REQUEST_TOKEN";

/// Lifetime of GitHub's tokens in seconds, assumed for a token whose claims cannot be read.
const DEFAULT_LIFETIME_SECONDS: u64 = 300;

#[derive(Args)]
pub(crate) struct GithubArgs {
    /// In GitHub Actions, request OIDC tokens for this audience, unless a token is given
    #[arg(long, value_name = "AUDIENCE", env = "WEIR_GITHUB_AUDIENCE")]
    github_audience: Option<String>,
}

/// The service that issues the tokens of the current job.
pub(crate) struct Github {
    url: SecureUrl,
    secret: String,
}

/// A token that was just issued.
pub(crate) struct JobToken {
    pub(crate) text: String,
    /// Time until the token should be renewed: a third of its lifetime. That leaves BuildStream a
    /// minute to read the next token, and time for retries.
    pub(crate) renew_after: Duration,
}

impl GithubArgs {
    pub(crate) fn audience(&self) -> Option<&str> {
        let audience = self.github_audience.as_deref().map(str::trim);
        audience.filter(|audience| !audience.is_empty())
    }
}

impl Github {
    /// The message for a job that cannot request tokens.
    pub(crate) const UNAVAILABLE: &str = "this job cannot request OIDC tokens, since ACTIONS_ID_TOKEN_REQUEST_URL is not set. It \
         needs `permissions: id-token: write`, which pull requests from forks never get";

    /// Returns the token service of the current job, or `None` outside a job that may request
    /// tokens.
    pub(crate) fn of_job(audience: &str) -> anyhow::Result<Option<Self>> {
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        let Some(url) = variable(URL_VARIABLE) else {
            return Ok(None);
        };
        let secret = variable(SECRET_VARIABLE);
        let secret = secret.with_context(|| format!("{SECRET_VARIABLE} is not set"))?;
        let separator = if url.contains('?') { '&' } else { '?' };
        let audience = utf8_percent_encode(audience, NON_ALPHANUMERIC);
        let url = SecureUrl::parse(&format!("{}{separator}audience={audience}", url.trim()));
        let url = url.map_err(|expected| anyhow!("{URL_VARIABLE}: {expected}"))?;
        Ok(Some(Self { url, secret }))
    }

    /// Requests a token, with retries. Bazel gives a credential helper ten seconds.
    pub(crate) async fn token(&self) -> anyhow::Result<JobToken> {
        let last = Retries::STANDARD
            .run(|| self.request(), Result::is_err)
            .await;
        last.with_context(|| format!("cannot get an OIDC token from {}", self.url))
    }

    async fn request(&self) -> anyhow::Result<JobToken> {
        #[derive(Deserialize)]
        struct Response {
            value: String,
        }
        let body = self.url.get(&[], Some(self.secret.trim())).await?;
        // The parser's error is discarded, because it may quote a token.
        let response: Option<Response> = serde_json::from_slice(&body).ok();
        let text = clean_token(&response.context("the response has no token")?.value)?;
        let renew_after =
            Duration::from_secs((lifetime(&text) / 3).clamp(1, DEFAULT_LIFETIME_SECONDS));
        Ok(JobToken { text, renew_after })
    }
}

/// Returns the lifetime of a new token in seconds. Uses the token's own claims if possible, because
/// this machine's clock may be wrong.
fn lifetime(token: &str) -> u64 {
    #[derive(Deserialize)]
    struct Times {
        iat: Option<u64>,
        exp: u64,
    }
    match insecure_decode_claims(token) {
        Ok(Times { iat, exp }) => exp.saturating_sub(iat.unwrap_or_else(unix_now)),
        Err(_) => DEFAULT_LIFETIME_SECONDS,
    }
}
