//! `weir get`: the credential helper of Bazel and buildbox-casd.

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
    process::ExitCode,
};

use clap::Args;
use jsonwebtoken::dangerous::insecure_decode_claims;
use serde::Deserialize;
use serde_json::{Value, json};

use super::say;
use crate::{status::time_text, tls::authority::read};

/// Give a token to Bazel or buildbox-casd
///
/// They run `weir get` when weir is their credential helper. The answer is the token in
/// WEIR_TOKEN, or else in the file that WEIR_TOKEN_FILE names, and nothing if neither is set:
/// then they go on as anybody.
///
/// Examples:
///   bazel build --credential_helper=cache.example=/usr/bin/weir //...
///   buildbox-casd --credential-helper=/usr/bin/weir --cas-remote=https://cache.example:8980
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Get {
    #[arg(long, env = "WEIR_TOKEN", hide = true, hide_env_values = true)]
    token: Option<String>,
    #[arg(long, env = "WEIR_TOKEN_FILE", hide = true)]
    token_file: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Claims {
    exp: u64,
}

impl Get {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        // The URL that the credentials are for. Whoever asks has to be told by its own
        // configuration which hosts may have them. Nobody types it.
        if !io::stdin().is_terminal() {
            io::copy(&mut io::stdin().lock(), &mut io::sink())?;
        }
        let token = self.token.filter(|token| !token.trim().is_empty());
        let token = match (token, self.token_file) {
            (Some(token), _) => Some(token),
            (None, Some(file)) => Some(read(&file)?),
            (None, None) => None,
        };
        say(answer(token.as_deref()));
        Ok(ExitCode::SUCCESS)
    }
}

/// The answer of a [credential helper], with the end of a token that another service has
/// signed.
///
/// [credential helper]: https://github.com/EngFlow/credential-helper-spec
fn answer(token: Option<&str>) -> Value {
    let Some(token) = token.map(str::trim).filter(|token| !token.is_empty()) else {
        return json!({"headers": {}});
    };
    let mut answer = json!({"headers": {"authorization": [format!("Bearer {token}")]}});
    // Whether it is good is for the node to say.
    if let Ok(Claims { exp }) = insecure_decode_claims(token) {
        answer["expires"] = time_text(exp).into();
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_has_the_token_and_its_end() {
        assert_eq!(answer(None), json!({"headers": {}}));
        let plain = json!({"headers": {"authorization": ["Bearer secret"]}});
        assert_eq!(answer(Some("secret\n")), plain);
        // {"alg":"none"} and {"exp":1793606400}
        let signed = "eyJhbGciOiJub25lIn0.eyJleHAiOjE3OTM2MDY0MDB9.";
        assert_eq!(answer(Some(signed))["expires"], "2026-11-02T08:00:00Z");
    }

    #[test]
    fn a_job_whose_secret_is_empty_goes_on_as_anybody() {
        for empty in ["", "\n"] {
            assert_eq!(answer(Some(empty)), answer(None));
        }
    }
}
