//! `weir kv`: spaces of the key-value cache.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use weir_auth::access::SPACES;
use weir_core::types::units::display::{bytes_text, time_text};
use weir_monitor::status::table;
use weir_proto::cluster::{ResultFilter, ResultRow};

use crate::cli::{
    NodeArgs, Output, say, say_json,
    shared::{
        admin_client::Client,
        removal::Immediate,
        results::{each_result, purge},
        terminal::json_help,
    },
};

/// List and clear the spaces of the key-value cache
///
/// ccache, sccache, Gradle and others store their files there, each team or tool in
/// its own space: http://NODE/kv/SPACE
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct KeyValue {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: KvCommand,
}

#[derive(Subcommand)]
enum KvCommand {
    List(List),
    Clear(Clear),
}

/// List the spaces with their number of values, size and last write
///
/// There is no index, so every node scans its values.
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print one JSON document per space"))]
struct List {
    #[command(flatten)]
    output: Output,
}

/// Clear a space on all nodes
///
/// The removal also applies to nodes that are down. The disk space is reused for new
/// data.
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print the outcome as JSON"))]
struct Clear {
    /// Name of the space, as in http://NODE/kv/SPACE
    #[arg(value_parser = space)]
    space: String,
    #[command(flatten)]
    removal: Immediate,
    #[command(flatten)]
    output: Output,
}

/// Number and total size of the values in a space.
#[derive(Default)]
struct SpaceUsage {
    values: u64,
    bytes: u64,
    /// Time of the last write, in Unix seconds.
    last_written: u64,
}

fn space(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.contains('/') {
        Err("expected the name alone, as in http://NODE/kv/NAME")
    } else {
        Ok(text.to_owned())
    }
}

impl KeyValue {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let mut admin = self.node.admin().await?;
        match self.command {
            KvCommand::List(List { output }) => {
                let spaces = usage(&mut admin, SPACES.into()).await?;
                if output.json {
                    let documents = spaces.iter().map(|(space, usage)| usage.document(space));
                    documents.for_each(|document| say_json(&document));
                } else {
                    let rows = spaces.iter().map(|(space, usage)| usage.row(space));
                    let head = ["SPACE", "VALUES", "SIZE", "LAST WRITTEN"].map(String::from);
                    say(table(head, rows.collect()).trim_end());
                }
            }
            KvCommand::Clear(clear) => clear.call(&mut admin).await?,
        }
        Ok(())
    }
}

impl Clear {
    async fn call(self, admin: &mut Client) -> anyhow::Result<()> {
        let space = &self.space;
        let instance = format!("{SPACES}/{space}");
        let mut document = json!({ "space": space, "cleared": !self.removal.dry_run });
        // Counting reads every record of the cluster, which clearing does not need.
        let text = if self.removal.dry_run {
            let found = usage(admin, instance).await?.remove(space);
            let SpaceUsage { values, bytes, .. } = found.unwrap_or_default();
            document["values"] = values.into();
            document["bytes"] = bytes.into();
            let size = bytes_text(bytes);
            format!("{values} values ({size}) would be removed from {space}; nothing was changed")
        } else {
            purge(admin, within(instance)).await?;
            format!("{space} is empty: its clients get misses until they fill it again")
        };
        self.output.report(text, &document);
        Ok(())
    }
}

fn within(instance: String) -> ResultFilter {
    ResultFilter {
        instance: Some(instance),
        ..ResultFilter::default()
    }
}

/// Returns the usage of each space within an instance.
async fn usage(
    admin: &mut Client,
    instance: String,
) -> anyhow::Result<BTreeMap<String, SpaceUsage>> {
    let mut spaces: BTreeMap<String, SpaceUsage> = BTreeMap::new();
    each_result(admin, within(instance), |row: ResultRow| {
        let space = row.instance.strip_prefix(SPACES);
        let space = space.and_then(|space| space.strip_prefix('/'));
        if let (Some(space), Some(bytes)) = (space, row.value_bytes) {
            let usage = spaces.entry(space.to_owned()).or_default();
            usage.values += 1;
            usage.bytes += bytes;
            usage.last_written = usage.last_written.max(row.written_at);
        }
    })
    .await?;
    Ok(spaces)
}

impl SpaceUsage {
    fn row(&self, space: &str) -> [String; 4] {
        [
            space.to_owned(),
            self.values.to_string(),
            bytes_text(self.bytes),
            time_text(self.last_written),
        ]
    }

    fn document(&self, space: &str) -> Value {
        json!({
            "space": space,
            "values": self.values,
            "bytes": self.bytes,
            "last_written": time_text(self.last_written),
        })
    }
}
