//! `weir settings`: shows and changes cluster settings.

use anyhow::ensure;
use clap::{Args, Subcommand};
use weir_admin::guard::Consent;
use weir_monitor::status::table;
use weir_proto::cluster::SettleRequest;

use crate::cli::{
    NodeArgs, Output, say,
    shared::{
        confirmation::Confirmation,
        settings::{assignments, warn},
        terminal::json_help,
    },
};

/// Show or change the cluster settings
///
/// Settings apply to all nodes immediately, without a restart. The configuration of a
/// single node is in its weir.toml.
///
/// Examples:
///   weir settings
///   weir settings --json
///   weir settings set repair.rate=100MiB
///   weir settings set replicas=2 write_quorum=1
#[derive(Args)]
#[command(verbatim_doc_comment, args_conflicts_with_subcommands = true)]
#[command(mut_args = json_help("Print one JSON document"))]
pub(crate) struct Settings {
    #[command(subcommand)]
    command: Option<SettingsCommand>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Subcommand)]
enum SettingsCommand {
    Set(Set),
}

/// Change cluster settings
///
/// The settings of one command change atomically. Blobs move when `replicas` changes;
/// `weir plan settings replicas=...` shows how many before you change it.
/// NAME+=VALUE adds to the lists refs.index_only and downloads.allow.
///
/// Examples:
///   weir settings set repair.rate=100MiB
///   weir settings set auto_remove_after=24h scrub.every=7d
///   weir settings set downloads.allow='https://github.com,https://*.githubusercontent.com'
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Set {
    #[command(flatten)]
    node: NodeArgs,
    /// The settings to change
    #[arg(value_name = "NAME=VALUE", required = true)]
    settings: Vec<String>,
    /// With refs.reads=available: make a node that has no quorum serve what it has, until it has one
    /// again or restarts. No setting changes. Run this on the node's machine
    #[arg(long, conflicts_with = "dry_run")]
    local: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    output: Output,
}

impl Settings {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        if let Some(SettingsCommand::Set(set)) = self.command {
            return set.run().await;
        }
        let status = self.node.status().await?;
        if self.output.json {
            let pairs = status.settings.into_iter();
            let pairs = pairs.map(|setting| (setting.name, setting.value.into()));
            let document: serde_json::Map<String, serde_json::Value> = pairs.collect();
            say(serde_json::to_string_pretty(&document)?);
        } else {
            let rows = status.settings.into_iter();
            let rows = rows.map(|setting| [setting.name, setting.value]).collect();
            say(table(["SETTING", "VALUE"].map(str::to_owned), rows).trim_end());
        }
        Ok(())
    }
}

impl Set {
    async fn run(self) -> anyhow::Result<()> {
        let request = SettleRequest {
            settings: assignments(&self.settings),
            serve_alone: self.local,
        };
        ensure!(
            !self.local || request.settings == ["refs.reads=available"],
            "--local applies only to refs.reads=available"
        );
        warn(&request.settings);
        let mut admin = self.node.admin().await?;
        let change =
            async |consent: Consent| Ok(admin.settle(consent.request(request.clone())).await?);
        let response = self.confirmation.run(&self.node, change).await?;
        self.output.confirm(&response.into_inner().message);
        Ok(())
    }
}
