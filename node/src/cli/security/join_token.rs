//! `weir join-token`: creates and revokes join tokens. Under its former name, `weir token`, it also
//! writes a client's token to a file.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use anyhow::bail;
use clap::{Arg, Args, Subcommand};
use serde_json::json;
use weir_proto::cluster::RevokeJoinTokensRequest;

use crate::cli::{
    NodeArgs, Output, duration,
    founding::join_token::create,
    shared::{
        client_tokens::{github::GithubArgs, write},
        removal::Immediate,
        terminal::json_help,
    },
};

/// Create and revoke the tokens with which machines join the cluster
///
/// A join token is a secret: anyone who has it can add a node, and a node can read
/// and change everything. Build tools and CI have other tokens: see `weir client-token`.
///
/// Example:
///   (umask 077; weir join-token create --uses 2 > join.token)
#[derive(Args)]
#[command(verbatim_doc_comment, arg_required_else_help = true)]
#[command(mut_args = json_help("Print the result of create or revoke as JSON"))]
pub(crate) struct Token {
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
    #[command(flatten)]
    output: Output,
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
        #[command(flatten)]
        removal: Immediate,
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

/// Hides the options that `weir client-token write` has replaced.
pub(crate) fn hide_writing(arg: Arg) -> Arg {
    match ["write", "github_audience", "program"].contains(&arg.get_id().as_str()) {
        true => arg.hide(true),
        false => arg,
    }
}

impl Token {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let for_clients = |command: &str| {
            format!(
                "join tokens have no names; for client tokens use `weir client-token {command}`"
            )
        };
        let (key, text) = match (self.command, self.write) {
            (Some(TokenCommand::Create(Create { name: Some(_), .. })), None) => {
                bail!(for_clients("create NAME"))
            }
            (Some(TokenCommand::Revoke { name: Some(_), .. }), None) => {
                bail!(for_clients("revoke NAME"))
            }
            (Some(TokenCommand::List), None) => bail!(for_clients("list")),
            (Some(TokenCommand::Create(Create { uses, valid, .. })), None) => {
                ("token", create(&self.node, uses, valid).await?)
            }
            (Some(TokenCommand::Revoke { removal, .. }), None) if removal.dry_run => {
                let status = self.node.status().await?;
                let cluster = status.cluster;
                let text =
                    format!("All join tokens and secrets of cluster {cluster} would be revoked.");
                ("message", text)
            }
            (Some(TokenCommand::Revoke { .. }), None) => ("message", revoke(&self.node).await?),
            (None, Some(file)) => {
                return write::run(&file, &self.node.credentials, &self.github, &self.program)
                    .await;
            }
            _ => bail!("expected one of `create`, `revoke` and `--write FILE`"),
        };
        self.output.report(&text, &json!({ key: text }));
        Ok(())
    }
}

async fn revoke(node: &NodeArgs) -> anyhow::Result<String> {
    let mut admin = node.admin().await?;
    let response = admin.revoke_join_tokens(RevokeJoinTokensRequest {}).await?;
    Ok(response.into_inner().message)
}
