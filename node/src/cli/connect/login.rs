//! `weir login`: signs a person in, and saves their token.
//!
//! The code is pasted, so the browser may be on any machine. Polling would save that step, but
//! whoever sends somebody a link would then get that person's token.

use std::{
    env,
    io::{BufRead, Read, stdin},
    path::PathBuf,
};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::json;
use weir_core::task::spawn_blocking;
use weir_monitor::status::time_text;
use weir_proto::cluster::{BeginLoginRequest, FinishLoginRequest, login_client::LoginClient};
use weir_web::client_config::client::DEFAULT_DIR;

use crate::cli::shared::{
    client_tokens::write,
    connection::{ClientArgs, address::Address, credentials::CredentialArgs},
    errors::RpcResult,
    terminal::{Output, note},
};

const MAX_CODE_BYTES: u64 = 32 << 10;

/// Sign in with your organisation's account, and save a token for builds
///
/// Prints a link to open in a browser on any machine, so it also works over ssh.
/// Paste the code that the browser shows. The token expires; then run this again.
///
/// Example:
///   weir login https://cache.example.com
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Login {
    /// Client address of the cluster
    #[arg(value_name = "URL")]
    url: Address,
    /// Where to save the token. Default: ~/.config/weir/token, which the printed configurations
    /// name
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    credentials: CredentialArgs,
    #[command(flatten)]
    output: Output,
}

/// Returns the file in which a sign-in saves its token by default.
fn default_file() -> Option<PathBuf> {
    Some(
        env::home_dir()?
            .join(DEFAULT_DIR.strip_prefix("~/")?)
            .join("token"),
    )
}

impl Login {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let file = self
            .file
            .or_else(default_file)
            .context("there is no home directory; use --file")?;
        let client = ClientArgs {
            instance: String::new(),
            credentials: self.credentials.without_token(),
        };
        let connect = async || client.connect(&self.url).await.map(LoginClient::new);
        let begun = connect()
            .await?
            .begin_login(BeginLoginRequest {})
            .await
            .if_unimplemented(
                "this address offers no sign-in, which needs a client port with api.browsing",
            )?
            .into_inner();
        note(&format!(
            "Open this link in a browser, on any machine:\n\n  {}\n\nThen paste the code here:",
            begun.url
        ));

        let request = FinishLoginRequest {
            attempt: begun.attempt,
            code: spawn_blocking(read_code).await??,
        };
        let signed_in = connect().await?.finish_login(request).await?.into_inner();
        write::write(&file, &signed_in.token)?;
        let name = signed_in.name;
        let identity = signed_in.identity;
        let expires_at = time_text(signed_in.expires_at);
        let file = file.display().to_string();
        self.output.report(
            format_args!(
                "Signed in as {name} ({identity}) until {expires_at}.\nThe token is in {file}. For \
                 Bazel and weir commands, set WEIR_TOKEN_FILE to that path."
            ),
            &json!({"name": name, "identity": identity, "expires_at": expires_at, "file": file}),
        );
        Ok(())
    }
}

fn read_code() -> anyhow::Result<String> {
    let mut input = stdin().lock().take(MAX_CODE_BYTES);
    let mut code = String::new();
    while code.trim().is_empty() {
        ensure!(input.read_line(&mut code)? > 0, "no code was entered");
    }
    Ok(code.trim().into())
}
