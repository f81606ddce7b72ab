//! `weir settings`: shows and changes cluster settings.

use clap::{Args, Subcommand};
use weir_admin::status::table;
use weir_proto::cluster::SettleRequest;

use crate::cli::{
    NodeArgs, Output, say,
    shared::{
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
        };
        warn(&request.settings);
        let mut admin = self.node.admin().await?;
        let response = admin.settle(request).await?;
        self.output.confirm(&response.into_inner().message);
        Ok(())
    }
}
