//! `weir get`: the credential helper of Bazel and buildbox-casd.

use std::{
    ffi::OsString,
    io::{self, IsTerminal},
    path::Path,
};

use anyhow::Context;
use clap::Args;
use jsonwebtoken::dangerous::insecure_decode_claims;
use serde::Deserialize;
use serde_json::{Value, json};
use weir_core::{clock::unix_now, text_file, types::units::display::time_text};
use weir_net::token::clean_token;

use crate::cli::{
    say,
    shared::{
        client_tokens::github::{Github, GithubArgs},
        connection::{address::Address, credentials::reason_to_withhold},
        terminal::note,
    },
};

/// Seconds for which the caller may reuse a response without a token. By default a Bazel server
/// would stay anonymous for 30 minutes; with zero it would run the helper for each call.
const ANONYMOUS_SECONDS: u64 = 1;

/// Seconds for which the caller may reuse a token from a variable or a file. The next build may use
/// a different token.
const TOKEN_SECONDS: u64 = 10;

/// Credential helper for Bazel and buildbox-casd
///
/// These tools run `weir get` when weir is their credential helper. The response
/// contains the token in WEIR_TOKEN, or else the one in the file named by
/// WEIR_TOKEN_FILE, or else a new GitHub Actions OIDC token if WEIR_GITHUB_AUDIENCE
/// is set. Without a token, the tools continue anonymously.
///
/// If WEIR_NODE is set, only its host gets a token. An http:// address on another
/// machine gets one only if WEIR_NODE also has http://.
///
/// If WEIR_TOKEN_FILE names an admin token, set WEIR_TOKEN for the build.
///
/// Examples:
///   bazel build --credential_helper=cache.example=/usr/bin/weir //...
///   buildbox-casd --credential-helper=/usr/bin/weir --cas-remote=https://cache.example:8980
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Get {
    #[arg(long, env = "WEIR_TOKEN", hide = true, hide_env_values = true)]
    token: Option<String>,
    #[arg(long, env = "WEIR_TOKEN_FILE", hide = true)]
    token_file: Option<OsString>,
    #[command(flatten)]
    github: GithubArgs,
}

impl Get {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let now = unix_now();
        let response = if !is_for_own_cache()? {
            response(None, now + TOKEN_SECONDS)
        } else if let Some(token) = self.stored_token()? {
            response(Some(&token), reusable_until(&token, now))
        } else if let Some(github) = self.github()? {
            let token = github.token().await?;
            response(Some(&token.text), now + token.renew_after.as_secs())
        } else {
            response(None, now + ANONYMOUS_SECONDS)
        };
        say(response);
        Ok(())
    }

    /// Returns the token from the variable or the file. An empty value counts as unset, because CI
    /// systems expand a missing secret to that.
    fn stored_token(&self) -> anyhow::Result<Option<String>> {
        let is_set = |text: &str| !text.trim().is_empty();
        if let Some(token) = self.token.as_deref().filter(|token| is_set(token)) {
            return clean_token(token)
                .context("cannot use WEIR_TOKEN")
                .map(Some);
        }
        let Some(file) = self.token_file.as_deref().filter(|file| !file.is_empty()) else {
            return Ok(None);
        };
        let name = file.display();
        let text =
            text_file::read(Path::new(file)).with_context(|| format!("cannot read {name}"))?;
        let token = is_set(&text).then(|| clean_token(&text)).transpose();
        token.with_context(|| format!("cannot use {name}"))
    }

    /// Returns GitHub's token service if an audience is set. A job that may not request tokens,
    /// such as one for a pull request from a fork, continues anonymously.
    fn github(&self) -> anyhow::Result<Option<Github>> {
        let Some(audience) = self.github.audience() else {
            return Ok(None);
        };
        let github = Github::of_job(audience)?;
        if github.is_none() {
            note(&format!("weir: warning: {}", Github::UNAVAILABLE));
        }
        Ok(github)
    }
}

/// Reads the request, and returns `true` if the credentials in variables are for the address in it.
fn is_for_own_cache() -> anyhow::Result<bool> {
    #[derive(Deserialize)]
    struct Request {
        uri: Option<String>,
    }
    // Nobody types a request.
    let text = if io::stdin().is_terminal() {
        String::new()
    } else {
        text_file::read_from(io::stdin(), text_file::MAX_BYTES)?
    };
    if text.trim().is_empty() {
        return Ok(true);
    }
    let request: Request = serde_json::from_str(&text).context("the request is not valid")?;
    let Some(uri) = request.uri else {
        return Ok(true);
    };
    // An `@` in the path must not pass for the end of a user name.
    let origin = Vec::from_iter(
        uri.split(['?', '#'])
            .take(1)
            .flat_map(|part| part.split('/'))
            .take(3),
    );
    let endpoint = Address::from(origin.join("/")).parse(8980)?;
    let reason = reason_to_withhold(&endpoint);
    if let Some(reason) = &reason {
        note(&format!(
            "weir: warning: {endpoint} gets no credentials, because {reason}"
        ));
    }
    Ok(reason.is_none())
}

/// Builds the response of a [credential helper], which may be reused until `expires`, in Unix
/// seconds.
///
/// [credential helper]: https://github.com/EngFlow/credential-helper-spec
fn response(token: Option<&str>, expires: u64) -> Value {
    let headers = match token {
        Some(token) => json!({"authorization": [format!("Bearer {token}")]}),
        None => json!({}),
    };
    json!({"headers": headers, "expires": time_text(expires)})
}

/// Returns the Unix second until which a token may be reused. For a JWT, the time is shortened to
/// its expiry. The token is not validated here; the node does that.
fn reusable_until(token: &str, now: u64) -> u64 {
    #[derive(Deserialize)]
    struct Claims {
        exp: u64,
    }
    let end = insecure_decode_claims(token).map_or(u64::MAX, |claims: Claims| claims.exp);
    end.clamp(now + ANONYMOUS_SECONDS, now + TOKEN_SECONDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_response_says_when_to_ask_again() {
        let end = 1_793_606_400;
        let expires = "2026-11-02T08:00:00Z";
        assert_eq!(
            response(None, end),
            json!({"headers": {}, "expires": expires})
        );
        let headers = json!({"authorization": ["Bearer secret"]});
        assert_eq!(
            response(Some("secret"), end),
            json!({"headers": headers, "expires": expires})
        );
        // {"alg":"none"} and {"exp":1793606400}
        let signed = "eyJhbGciOiJub25lIn0.eyJleHAiOjE3OTM2MDY0MDB9.";
        for (token, now, expected) in [
            ("secret", end, end + 10),
            (signed, end - 60, end - 50),
            (signed, end - 3, end),
            (signed, end + 60, end + 61),
        ] {
            assert_eq!(reusable_until(token, now), expected, "{token} at {now}");
        }
    }
}
