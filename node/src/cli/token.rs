//! `weir token`: creates and revokes join tokens, and writes a client's token to a file.

pub(super) mod github;
mod write;

use std::{env, ffi::OsString, path::PathBuf, process::ExitCode, time::Duration};

use anyhow::bail;
use clap::{Args, Subcommand};
use serde_json::json;
use weir_proto::cluster::{CreateJoinTokenRequest, RevokeJoinTokensRequest};

use self::github::GithubArgs;
use super::{NodeArgs, admin_client, block_on, duration, say, say_json};

/// Create and revoke join tokens for machines, or write a client's token to a file
///
/// A join token is a secret: anyone who has it can add a node, and a node can read
/// and change everything. Build tools and CI use client tokens instead: see `weir
/// access token`.
///
/// --write is for BuildStream, which reads its token from a file. In GitHub Actions it
/// requests an OIDC token, and renews it for as long as the command after -- runs.
///
/// Examples:
///   weir token create --uses 2
///   weir token --write ~/.config/weir/token
///   weir token --write ~/.config/weir/token --github-audience weir -- bst build app.bst
#[derive(Args)]
#[command(
    verbatim_doc_comment,
    arg_required_else_help = true,
    visible_alias = "join-token"
)]
pub(super) struct Token {
    #[command(subcommand)]
    command: Option<TokenCommand>,
    /// Write the token in WEIR_TOKEN to a file that only you can read, for BuildStream's
    /// access-token
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
    #[command(flatten)]
    github: GithubArgs,
    /// Program to run once the file is written, with its arguments; weir exits with its code
    #[arg(last = true, value_name = "PROGRAM", requires = "write")]
    program: Vec<OsString>,
    /// Print the result of create or revoke as JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Subcommand)]
enum TokenCommand {
    /// Print a new join token, for `weir join` on the new machine
    Create(Create),
    /// Revoke all join tokens, and the secret of `weir init --secure --join-secret`
    ///
    /// Nodes that have already joined remain members. Tokens created afterwards are valid.
    Revoke {
        /// Exists only to point to the command for client tokens.
        #[arg(hide = true)]
        name: Option<String>,
    },
    /// Exists only to point to the command that lists client tokens.
    #[command(hide = true)]
    List,
}

#[derive(Args)]
struct Create {
    /// Number of nodes that may join with it
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    uses: u32,
    /// How long nodes may join with it, e.g. 30m
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "1h")]
    valid: Duration,
    /// Exists only to point to the command for client tokens.
    #[arg(hide = true)]
    name: Option<String>,
}

impl Token {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let for_clients = |command: &str| {
            format!(
                "join tokens have no names; for client tokens use `weir access token {command}`"
            )
        };
        let (key, text) = match (self.command, self.write) {
            (Some(TokenCommand::Create(Create { name: Some(_), .. })), None) => {
                bail!(for_clients("create NAME"))
            }
            (Some(TokenCommand::Revoke { name: Some(_) }), None) => {
                bail!(for_clients("revoke NAME"))
            }
            (Some(TokenCommand::List), None) => bail!(for_clients("list")),
            (Some(TokenCommand::Create(Create { uses, valid, .. })), None) => {
                ("token", block_on(create(&self.node, uses, valid))??)
            }
            (Some(TokenCommand::Revoke { .. }), None) => {
                ("message", block_on(revoke(&self.node))??)
            }
            (None, Some(file)) => {
                // WEIR_TOKEN_FILE may name this very file, for other commands of the job.
                let credentials = self.node.credentials;
                let is_own = env::var_os("WEIR_TOKEN_FILE").is_some_and(|named| file == named);
                let has_variable =
                    env::var("WEIR_TOKEN").is_ok_and(|token| !token.trim().is_empty());
                let token = match is_own && !has_variable && self.github.audience().is_some() {
                    true => None,
                    false => credentials.token()?,
                };
                return block_on(write::run(&file, token, &self.github, &self.program))?;
            }
            _ => bail!("expected one of `create`, `revoke` and `--write FILE`"),
        };
        match self.json {
            true => say_json(&json!({ key: text })),
            false => say(text),
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn revoke(node: &NodeArgs) -> anyhow::Result<String> {
    let mut admin = admin_client::connect(node).await?;
    let revoked = admin.revoke_join_tokens(RevokeJoinTokensRequest {}).await;
    Ok(revoked.map_err(admin_client::explain)?.into_inner().message)
}

/// Has a node create a join token.
pub(super) async fn create(node: &NodeArgs, uses: u32, valid: Duration) -> anyhow::Result<String> {
    let mut admin = admin_client::connect(node).await?;
    let seconds = valid.as_secs();
    let created = admin.create_join_token(CreateJoinTokenRequest { uses, seconds });
    let created = created.await.map_err(admin_client::explain)?;
    Ok(created.into_inner().token)
}
