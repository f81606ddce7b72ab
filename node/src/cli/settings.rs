//! `weir settings`: shows and changes cluster settings.

use clap::{Args, Subcommand};
use weir_admin::status::table;
use weir_core::types::instance_name::unlikely_instance;
use weir_proto::cluster::SettleRequest;

use super::{NodeArgs, Output, say, terminal::json_help};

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
pub(super) struct Settings {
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
    pub(super) async fn run(self) -> anyhow::Result<()> {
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

/// Returns warnings about `name=value` assignments whose values are valid but can match nothing.
pub(super) fn warnings(assignments: &[String]) -> Vec<String> {
    let mut settings = weir_state::Settings::default();
    for (name, value) in assignments.iter().filter_map(|it| it.split_once('=')) {
        // Errors are reported where the setting is applied.
        let _ = settings.set(name, value);
    }
    let unlikely = settings.index_only.iter().filter_map(|name| {
        let advice = match name.contains([';', '|']) {
            true => "Separate names with commas",
            false => unlikely_instance(name)?,
        };
        Some(format!(
            "refs.index_only: no client sends the instance {name:?}. {advice}"
        ))
    });
    unlikely.collect()
}

pub(super) fn warn(assignments: &[String]) {
    for warning in warnings(assignments) {
        super::terminal::warn_once(&warning);
    }
}

/// Joins `lease=6 hours` and `lease = 6h`, which a shell has split into words.
pub(super) fn assignments(words: &[String]) -> Vec<String> {
    let mut assignments: Vec<String> = Vec::new();
    for word in words {
        let continues = |last: &&mut String| word.starts_with('=') || last.contains('=');
        let is_name = weir_state::Settings::NAMES.contains(&word.as_str());
        let starts = is_name || word.find('=').is_some_and(|at| at > 0);
        match assignments.last_mut().filter(continues) {
            Some(last) if !starts => *last = format!("{last} {word}"),
            _ => assignments.push(word.clone()),
        }
    }
    let trimmed = |text: String| match text.split_once('=') {
        Some((name, value)) => format!("{}={}", name.trim(), value.trim()),
        None => text,
    };
    assignments.into_iter().map(trimmed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_that_no_client_sends_get_a_warning() {
        for (value, count) in [("a;b", 1), ("a\\b,./c", 2), ("a,team/b", 0), ("*", 0)] {
            let found = warnings(&[format!("refs.index_only={value}")]);
            assert_eq!(found.len(), count, "{value}: {found:?}");
        }
    }

    #[test]
    fn settings_are_read_without_quotes() {
        for (typed, expected) in [
            ("lease=6h replicas=2", "lease=6h|replicas=2"),
            ("lease=6 hours replicas=2", "lease=6 hours|replicas=2"),
            ("lease = 1h 30m replicas =2", "lease=1h 30m|replicas=2"),
            ("lease 6h", "lease|6h"),
        ] {
            let words: Vec<_> = typed.split(' ').map(str::to_owned).collect();
            assert_eq!(assignments(&words).join("|"), expected);
        }
    }
}
