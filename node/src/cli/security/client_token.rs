//! `weir client-token`: the tokens of build tools and CI.

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, Subcommand};

use crate::cli::{
    CredentialArgs, NodeArgs, Output,
    shared::{
        client_tokens::{self, CreateOptions, github::GithubArgs, write},
        confirmation::Confirmation,
    },
};

/// Create, list and revoke the tokens of build tools and CI
///
/// Machines join the cluster with other tokens: see `weir join-token`.
///
/// Examples:
///   weir client-token create ci --may push > ci.token
///   weir client-token list
///   weir client-token revoke ci
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ClientToken {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a token
    ///
    /// Prints the token once: the cluster stores only its hash. With --may, the token gets a role,
    /// whose rule is added once. Other rules and their comments are unchanged. With --instance,
    /// the rules must say whether that instance is isolated or shares its blobs.
    ///
    /// Examples:
    ///   weir client-token create ci --may push > ci.token
    ///   weir client-token create laptop-1 --may pull --instance os --expires 90d
    #[command(verbatim_doc_comment)]
    Create {
        /// Name for rules and logs
        name: String,
        #[command(flatten)]
        options: CreateOptions,
        #[command(flatten)]
        call: Call,
    },
    /// List the tokens with their permissions, expiry and last use
    List(Call),
    /// Revoke a token
    ///
    /// Removes the token, and the rules that apply only to it. Refs that were pushed with
    /// it remain; see `weir ref rm --by token:NAME`.
    Revoke {
        /// Its name, with or without token:. A person's identity or name revokes all their tokens
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        call: Call,
    },
    Write(Write),
}

#[derive(Args)]
struct Call {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

/// Write the token in WEIR_TOKEN to a file that only you can read
///
/// BuildStream reads its access-token from a file. In GitHub Actions this requests an
/// OIDC token, and renews it for as long as the command after -- runs.
///
/// Examples:
///   weir client-token write ~/.config/weir/token
///   weir client-token write ~/.config/weir/token --github-audience weir -- bst build app.bst
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Write {
    /// The file; its directory is created
    file: PathBuf,
    #[command(flatten)]
    github: GithubArgs,
    /// Program to run once the file is written, with its arguments; weir exits with its code
    #[arg(last = true, value_name = "PROGRAM")]
    program: Vec<OsString>,
    #[command(flatten)]
    credentials: CredentialArgs,
}

impl ClientToken {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            Command::Create {
                name,
                options,
                call,
            } => client_tokens::create(&call.node, &name, options, call.output).await,
            Command::List(call) => client_tokens::list(&call.node, call.output).await,
            Command::Revoke {
                name,
                confirmation,
                call,
            } => client_tokens::revoke(&call.node, &name, confirmation, call.output).await,
            Command::Write(it) => {
                write::run(&it.file, &it.credentials, &it.github, &it.program).await
            }
        }
    }
}
