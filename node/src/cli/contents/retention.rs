//! `weir retention`: shows, tries out and changes the retention rules.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::json;
use weir_admin::guard::Consent;
use weir_core::types::units::display::time_text;
use weir_monitor::status::{RetentionPlan, evicted_text, usage_text};
use weir_proto::cluster::{GetRetentionRequest, PlanRetentionRequest, Rules};
use weir_replication::retention::rules;

use crate::cli::{
    NodeArgs, Output, say, say_json,
    shared::{
        confirmation::Confirmation,
        rules_file,
        terminal::{ProgressLine, json_help, note, warn_once},
    },
};

/// Sample that is printed while there are no rules.
const SAMPLE: &str = include_str!("../../../samples/retention.toml");

/// Show, preview or change the retention rules
///
/// The rules define which refs are protected against eviction, and for how long. They
/// are one TOML document for all nodes. Without rules, the least recently used data
/// is evicted first, and this command prints a sample. To protect single refs, use
/// `weir ref pin`.
///
/// Examples:
///   weir retention > retention.toml
///   weir retention plan retention.toml
///   weir retention set retention.toml
///   weir retention usage
#[derive(Args)]
#[command(verbatim_doc_comment, args_conflicts_with_subcommands = true)]
pub(crate) struct Retention {
    #[command(subcommand)]
    command: Option<RetentionCommand>,
    #[command(flatten)]
    show: Show,
}

#[derive(Subcommand)]
enum RetentionCommand {
    /// Print the retention rules, as `weir retention` alone does
    Show(Show),
    Set(Set),
    Plan(Plan),
    Usage(Usage),
}

#[derive(Args)]
#[command(mut_args = json_help(
    "Print one JSON document, with the text of the rules and their revision"
))]
struct Show {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

/// Replace the retention rules
///
/// A new rule protects existing refs once the next retention pass has finished. Refs
/// that no rule matches any more can be evicted from then on. `weir retention plan`
/// shows the effect beforehand.
///
/// The first line that `weir retention` prints has the revision of the rules. A
/// document that contains this line is rejected if the rules have changed since. A
/// document without it replaces the rules unconditionally.
#[derive(Args)]
struct Set {
    #[command(flatten)]
    node: NodeArgs,
    /// The new document; - for standard input
    file: PathBuf,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    output: Output,
}

/// Preview retention rules: how much each would keep, and when the disks would be full
///
/// Reads the manifest of each ref, which takes a few minutes for a million refs.
/// Changes nothing. BYTES are logical sizes; STORED estimates the disk space of one
/// copy after deduplication and compression.
#[derive(Args)]
#[command(mut_args = json_help("Print one JSON document"))]
struct Plan {
    #[command(flatten)]
    node: NodeArgs,
    /// The document; - for standard input. Default: the active rules
    file: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// Show the space used by each rule, instance and artifact part
///
/// The figures are from the last retention pass, which runs daily and after a change
/// of the rules.
#[derive(Args)]
#[command(mut_args = json_help("Print one JSON document"))]
struct Usage {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

impl Retention {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            None => self.show.run().await,
            Some(RetentionCommand::Show(show)) => show.run().await,
            Some(RetentionCommand::Set(set)) => set.run().await,
            Some(RetentionCommand::Plan(plan)) => plan.run().await,
            Some(RetentionCommand::Usage(usage)) => usage.run().await,
        }
    }
}

async fn get(node: &NodeArgs) -> anyhow::Result<Rules> {
    let mut admin = node.admin().await?;
    let response = admin.get_retention(GetRetentionRequest {}).await?;
    Ok(response.into_inner())
}

/// Prints the warnings about a document, and returns them. Errors are left for the node to report.
fn warn(text: &str) -> Vec<String> {
    let rules = rules::Rules::parse(text).unwrap_or_default();
    for warning in rules.warnings() {
        warn_once(warning);
    }
    rules.warnings().to_vec()
}

impl Show {
    async fn run(self) -> anyhow::Result<()> {
        let rules = get(&self.node).await?;
        let warnings = warn(&rules.text);
        if self.output.json {
            say_json(&json!({"revision": rules.revision, "text": rules.text, "warnings": warnings}))
        } else {
            rules_file::print(
                &rules,
                "the least recently used data is evicted first",
                SAMPLE,
            )
        }
        Ok(())
    }
}

impl Set {
    async fn run(self) -> anyhow::Result<()> {
        let (text, revision) = rules_file::read(&self.file)?;
        let revision = match revision {
            Some(revision) => revision,
            None => get(&self.node).await?.revision,
        };
        let mut admin = self.node.admin().await?;
        let warnings = warn(&text);
        let rules = Rules { text, revision };
        let change = async |consent: Consent| {
            Ok(admin.set_retention(consent.request(rules.clone())).await?)
        };
        let response = self.confirmation.run(&self.node, change).await?;
        let message = response.into_inner().message;
        self.output
            .report(&message, &json!({"message": message, "warnings": warnings}));
        Ok(())
    }
}

impl Plan {
    async fn run(self) -> anyhow::Result<()> {
        let rules = match &self.file {
            Some(file) => rules_file::read_text(file)?,
            None => get(&self.node).await?.text,
        };
        warn(&rules);
        let mut admin = self.node.admin().await?;
        let response = admin.plan_retention(PlanRetentionRequest { rules }).await?;
        let mut planned = response.into_inner();
        let mut progress = ProgressLine::default();
        while let Some(response) = planned.message().await? {
            if response.json.is_empty() {
                progress.show(&format!("{} refs", response.refs));
                continue;
            }
            progress.end();
            let plan: RetentionPlan = self.node.parse(&response.json)?;
            if self.output.json {
                say(response.json);
            } else {
                say(plan.to_text().trim_end());
            }
            for row in plan.usage.rules.iter().filter(|row| row.refs == 0) {
                warn_once(&format!(
                    "rule {:?} keeps nothing: no ref matches it, or all that do are too old",
                    row.name
                ));
            }
        }
        Ok(())
    }
}

impl Usage {
    async fn run(self) -> anyhow::Result<()> {
        let status = self.node.status().await?;
        let usage = &status.retention;
        let is_outdated = status.retention_pass_pending;
        if self.output.json {
            let mut document = serde_json::to_value(usage)?;
            document["outdated"] = is_outdated.into();
            say(serde_json::to_string_pretty(&document)?);
        } else if usage.at == 0 && is_outdated {
            note("the first retention pass is running; try again in a moment");
        } else if usage.at == 0 {
            note(
                "no retention pass has run yet; the first begins an hour after the cluster starts",
            );
        } else {
            say(usage_text(usage).trim_end());
            say(evicted_text(&status.nodes));
            say(format_args!("Counted at {}.", time_text(usage.at)));
            if status.data.logical_bytes > status.data.stored_bytes {
                say("Sizes are logical; `weir retention plan` estimates the disk space.");
            }
            if is_outdated {
                warn_once(
                    "these figures predate the latest change; a new retention pass is running",
                );
            }
        }
        Ok(())
    }
}
