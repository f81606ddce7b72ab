//! `weir join-token`: creates and revokes join tokens.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use weir_proto::cluster::RevokeJoinTokensRequest;

use crate::cli::{
    NodeArgs, Output, duration,
    founding::join_token::create,
    shared::{removal::Immediate, terminal::keep_output_private},
};

/// Create and revoke the tokens with which machines join the cluster
///
/// A join token is a secret: anyone who has it can add a node, and a node can read
/// and change everything. Build tools and CI have other tokens: see `weir client-token`.
///
/// Example:
///   (umask 077; weir join-token create --uses 2 > join.token)
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct JoinToken {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Print a new join token, for `weir join` on the new machine
    Create(Create),
    /// Revoke all join tokens, and the secret of `weir init --join-secret`
    ///
    /// Nodes that have already joined remain members. Tokens created afterwards are valid.
    Revoke {
        #[command(flatten)]
        removal: Immediate,
    },
}

#[derive(Args)]
struct Create {
    /// Number of nodes that may join with it
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    uses: u32,
    /// How long nodes may join with it, e.g. 30m
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "1h")]
    valid: Duration,
}

impl JoinToken {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let (key, text) = match self.command {
            Command::Create(Create { uses, valid }) => {
                ("token", create(&self.node, uses, valid).await?)
            }
            Command::Revoke { removal } if removal.dry_run => {
                let status = self.node.status().await?;
                let cluster = status.cluster;
                let text =
                    format!("All join tokens and secrets of cluster {cluster} would be revoked.");
                ("message", text)
            }
            Command::Revoke { .. } => ("message", revoke(&self.node).await?),
        };
        keep_output_private();
        self.output.report(&text, &json!({ key: text }));
        Ok(())
    }
}

async fn revoke(node: &NodeArgs) -> anyhow::Result<String> {
    let mut admin = node.admin().await?;
    let response = admin.revoke_join_tokens(RevokeJoinTokensRequest {}).await?;
    Ok(response.into_inner().message)
}
