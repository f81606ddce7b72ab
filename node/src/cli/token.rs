//! `weir token`: creates and revokes join tokens, and writes a client's token to a file.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::Context;
use clap::{Args, Subcommand};
use weir_proto::cluster::{CreateJoinTokenRequest, RevokeJoinTokensRequest};

use super::{NodeArgs, admin_client, block_on, duration, say};
use crate::tls::authority::{self, PRIVATE};

/// Create tokens with which machines join the cluster, or write a client's token to a file
///
/// A join token is a secret: whoever has it can add a node, and a node can read and change
/// everything. (Clients have other tokens; see `weir access token`.)
#[derive(Args)]
#[command(arg_required_else_help = true)]
pub(super) struct Token {
    #[command(subcommand)]
    command: Option<TokenCommand>,
    /// Write the token in WEIR_TOKEN to a file that only you can read, for BuildStream's
    /// access-token
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Subcommand)]
enum TokenCommand {
    /// Print a new join token, for `weir join` on the new machine
    Create(Create),
    /// Revoke all join tokens, and the secret of `weir init --join-secret`
    ///
    /// Nodes that have joined stay. Tokens that are created afterwards work.
    Revoke,
}

#[derive(Args)]
struct Create {
    /// Number of nodes that may join with it
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    uses: u32,
    /// Time for which they may, e.g. 30m
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "1h")]
    valid: Duration,
}

impl Token {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        match (self.command, self.write) {
            (Some(TokenCommand::Create(Create { uses, valid })), None) => {
                say(block_on(create(&self.node, uses, valid))??);
            }
            (Some(TokenCommand::Revoke), None) => say(block_on(revoke(&self.node))??),
            (None, Some(file)) => {
                let token = self.node.token.filter(|token| !token.trim().is_empty());
                let token = token.context("there is no token to write: set WEIR_TOKEN")?;
                authority::write(&file, token.trim(), PRIVATE)?;
            }
            _ => anyhow::bail!("expected one of `create`, `revoke` and `--write FILE`"),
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
