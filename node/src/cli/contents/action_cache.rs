//! `weir ac`: finds, explains and removes results of the action cache.

use anyhow::ensure;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use weir_core::{
    BlobHash,
    types::{printable::printable, units::display::time_text},
};
use weir_proto::cluster::{ExplainResultRequest, ResultEvent, ResultFilter, ResultRow};

use crate::cli::{
    NodeArgs, Output,
    shared::{
        admin_client::Client,
        identity,
        removal::{Immediate, Preview},
        results::{each_result, purge},
        runner::Exit,
        terminal::note,
        times::Moment,
    },
};

/// Inspect and remove results in the action cache
///
/// If a client has stored wrong results, select them by writer and time, and remove
/// them. The removal also applies to nodes that are down:
///   weir ac purge --by token:ci --since 2026-11-02T08:00:00Z
///   weir ac purge --by token:ci --since 2026-11-02T08:00:00Z --yes
///
/// Clients then run these actions again. Times are the cluster's, not this machine's.
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ActionCache {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    command: AcCommand,
}

#[derive(Subcommand)]
enum AcCommand {
    #[command(visible_aliases = ["list", "ls"])]
    Show(Show),
    Explain(Explain),
    #[command(visible_alias = "remove")]
    Rm(Rm),
    Purge(Purge),
}

/// List results with their time, writer, tool, instance and action
///
/// There is no index, so every node scans its results.
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Show {
    #[command(flatten)]
    selection: Selection,
}

/// Explain why an action is a cache hit or a miss
///
/// Nodes remember about 100,000 results that were evicted or rejected since they started.
///
/// Example:
///   weir ac explain 2c26b46b68ffc68ff99b453c1d30413413422d706483bfa0f98a5e886266e7ae
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Explain {
    /// Hash of the action, as the client prints it
    #[arg(value_name = "ACTION", value_parser = action)]
    action: BlobHash,
    /// Instance name that clients use
    #[arg(long, value_name = "NAME", default_value = "")]
    instance: String,
}

/// Remove the results of actions
#[derive(Args)]
struct Rm {
    /// Hashes of the actions, as the client prints them
    #[arg(value_name = "ACTION", required = true, value_parser = action)]
    actions: Vec<BlobHash>,
    /// Only in this instance and in those below it
    #[arg(long, value_name = "NAME")]
    instance: Option<String>,
    #[command(flatten)]
    removal: Immediate,
}

/// Remove matching results. Without --yes, only list them
#[derive(Args)]
struct Purge {
    #[command(flatten)]
    selection: Selection,
    /// Remove them
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    _preview: Preview,
}

#[derive(Args)]
struct Selection {
    /// Only this instance and those below it
    #[arg(long, value_name = "NAME")]
    instance: Option<String>,
    /// Only those written by this identity, e.g. certificate:ci or token:*
    #[arg(
        long,
        value_name = "IDENTITY",
        default_value = "",
        hide_default_value = true
    )]
    by: String,
    /// Only those written since this time: 2026-11-02T08:00:00Z, or 2d for two days ago
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    since: Option<Moment>,
    /// Only those written until this time
    #[arg(long, visible_alias = "before", value_name = "TIME", value_parser = Moment::parse)]
    until: Option<Moment>,
}

/// Parses the hash of an action, and ignores the `/SIZE` that clients print after it.
fn action(text: &str) -> Result<BlobHash, String> {
    let hash = text.trim().split('/').next().unwrap_or_default();
    BlobHash::parse(&hash.to_ascii_lowercase()).map_err(|error| error.to_string())
}

impl ActionCache {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let mut admin = self.node.admin().await?;
        let output = self.output;
        match self.command {
            AcCommand::Show(Show { selection }) => {
                let filter = selection.filter(&self.node).await?;
                let count = list(&mut admin, filter, output).await?;
                note(&format!("{count} results"));
            }
            AcCommand::Explain(explain) => return explain.call(&mut admin, output).await,
            AcCommand::Rm(Rm {
                actions,
                instance,
                removal,
            }) => {
                let actions = actions.iter().map(|action| action.hash.to_vec().into());
                let filter = ResultFilter {
                    instance,
                    actions: actions.collect(),
                    ..ResultFilter::default()
                };
                if removal.dry_run {
                    let count = list(&mut admin, filter, output).await?;
                    note(&format!(
                        "{count} results would be removed; nothing was changed"
                    ));
                } else {
                    output.confirm(&purge(&mut admin, filter).await?);
                }
            }
            AcCommand::Purge(Purge { selection, yes, .. }) => {
                ensure!(
                    selection.is_narrow(),
                    "select results with --by, --since, --until or --instance; --by '*' is every \
                     result"
                );
                let filter = selection.filter(&self.node).await?;
                if yes {
                    let by = filter.written_by.clone();
                    let is_unmatched = !by.is_empty() && !has_match(&mut admin, &filter).await?;
                    // A node that is down may hold results that match.
                    output.confirm(&purge(&mut admin, filter).await?);
                    if is_unmatched {
                        identity::note_no_match("warning: no result or value matched", &by);
                    }
                } else {
                    let count = list(&mut admin, filter, output).await?;
                    note(&format!(
                        "{count} results would be removed; add --yes to do it"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Prints the results that match the filter, and returns their number.
async fn list(admin: &mut Client, filter: ResultFilter, output: Output) -> anyhow::Result<u64> {
    let mut count = 0;
    let print = |row: ResultRow| {
        count += 1;
        output.report(line(&row), &document(&row));
    };
    let by = filter.written_by.clone();
    each_result(admin, filter, print).await?;
    if count == 0 && !by.is_empty() {
        identity::note_no_match("no result or value matches", &by);
    }
    Ok(count)
}

/// Returns `true` if any result matches the filter. Stops at the first match.
async fn has_match(admin: &mut Client, filter: &ResultFilter) -> anyhow::Result<bool> {
    let mut rows = admin.list_results(filter.clone()).await?.into_inner();
    while let Some(row) = rows.message().await? {
        if row.silent.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Selection {
    fn is_narrow(&self) -> bool {
        let Self {
            instance,
            by,
            since,
            until,
        } = self;
        !by.is_empty() || instance.is_some() || since.is_some() || until.is_some()
    }

    async fn filter(&self, node: &NodeArgs) -> anyhow::Result<ResultFilter> {
        Ok(ResultFilter {
            instance: self.instance.clone(),
            written_by: self.by.clone(),
            since: Moment::resolve(self.since, node).await?,
            until: Moment::resolve(self.until, node).await?,
            actions: Vec::new(),
        })
    }
}

impl Explain {
    /// Prints the explanation. Exits with 1 if the action is a cache miss for clients.
    async fn call(self, admin: &mut Client, output: Output) -> anyhow::Result<()> {
        let is_default_instance = self.instance.is_empty();
        let request = ExplainResultRequest {
            instance: self.instance,
            action: self.action.to_string(),
        };
        let explained = admin.explain_result(request).await?.into_inner();
        let details = explained.result.iter().map(line);
        let details = details.chain(explained.events.iter().map(event_text));
        let details: String = details.map(|line| format!("\n  {line}")).collect();
        let document = json!({
            "found": explained.found,
            "reason": explained.why,
            "result": explained.result.as_ref().map(document),
            "events": explained.events.iter().map(event_document).collect::<Value>(),
        });
        output.report(format_args!("{}{details}", explained.why), &document);
        if is_default_instance && details.is_empty() {
            note("Only the default instance was searched; select another with --instance.");
        }
        ensure!(explained.found, Exit::FAILURE);
        Ok(())
    }
}

fn event_text(event: &ResultEvent) -> String {
    let at = time_text(event.at);
    match &event.refused {
        None => format!("{at}  evicted"),
        Some(client) => format!("{at}  not stored: {client} has no permission to push"),
    }
}

fn event_document(event: &ResultEvent) -> Value {
    let kind = if event.refused.is_some() {
        "denied"
    } else {
        "evicted"
    };
    json!({ "at": time_text(event.at), "event": kind, "client": event.refused })
}

fn line(row: &ResultRow) -> String {
    let or_dash = |text: &str| {
        if text.is_empty() {
            "-".to_owned()
        } else {
            text.to_owned()
        }
    };
    let at = time_text(row.written_at);
    let by = &row.written_by;
    let tool = or_dash(&row.tool);
    let instance = or_dash(&row.instance);
    printable(&format!("{at}  {by}  {tool}  {instance}  {}", row.action)).into_owned()
}

fn document(row: &ResultRow) -> Value {
    json!({
        "action": row.action,
        "instance": row.instance,
        "written_at": time_text(row.written_at),
        "written_by": row.written_by,
        "tool": row.tool,
    })
}
