//! `weir access token`: the former name of `weir client-token`.

use anyhow::{bail, ensure};
use clap::{Args, Subcommand};

use crate::cli::{
    NodeArgs, Output,
    shared::{
        client_tokens::{CreateOptions, create, list, revoke},
        removal::Immediate,
    },
};

/// Create, list and revoke the tokens of clients
///
/// The former name of `weir client-token`. `weir access token NAME` is short for `create NAME`.
#[derive(Args)]
#[command(verbatim_doc_comment, arg_required_else_help = true)]
pub(super) struct Tokens {
    #[command(subcommand)]
    command: Option<TokenCommand>,
    /// Name of a token to create
    name: Option<String>,
    #[command(flatten)]
    options: CreateOptions,
}

#[derive(Subcommand)]
enum TokenCommand {
    /// Create a token
    ///
    /// Prints the token once: the cluster stores only its hash. With --may, the token gets a role,
    /// whose rule is added once. Other rules and their comments are unchanged.
    #[command(alias = "add")]
    Create {
        /// Name for rules and logs
        name: String,
        #[command(flatten)]
        options: CreateOptions,
    },
    /// List the tokens with their permissions, expiry and last use
    #[command(aliases = ["ls", "show"])]
    List,
    /// Revoke a token
    ///
    /// Removes the token, and the rules that apply only to it. Refs that were pushed with
    /// it remain; see `weir ref rm --by token:NAME`.
    #[command(aliases = ["rm", "remove", "delete"])]
    Revoke {
        /// Its name, with or without token:. A person's identity or name revokes all their tokens
        name: String,
        #[command(flatten)]
        removal: Immediate,
    },
}

impl Tokens {
    pub(super) async fn run(self, node: &NodeArgs, output: Output) -> anyhow::Result<()> {
        ensure!(
            self.command.is_none() || self.options == CreateOptions::default(),
            "the options of a new token belong after `create NAME`"
        );
        match (self.command, self.name) {
            (None, Some(name)) => create(node, &name, self.options, output).await,
            (Some(TokenCommand::Create { name, options }), None) => {
                create(node, &name, options, output).await
            }
            (Some(TokenCommand::List), None) => list(node, output).await,
            (Some(TokenCommand::Revoke { name, removal }), None) => {
                revoke(node, &name, removal, output).await
            }
            _ => bail!("expected one of `create NAME`, `list` and `revoke NAME`"),
        }
    }
}
