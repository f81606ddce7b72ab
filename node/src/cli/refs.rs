//! `weir ref`: lists, pins and removes refs.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Args, Subcommand};
use serde_json::json;
use weir_cluster::state::refs::artifact_name::normal_element;
use weir_proto::cluster::{Pin, PinRefsRequest, RefFilter, RefRow, RemovedRef};

use super::{
    NodeArgs, admin_client, block_on, export, rules_file, say,
    terminal::note,
    times::{end, moment},
};
use crate::status::time_text;

/// List, pin and remove refs: what artifacts, sources and other results are found by
///
/// To keep a release with all that it was built from, whatever the disks have to evict:
///   bst show --deps all --format '%{full-key}' app.bst \
///     | weir ref pin --keys - --until 2031-01-01 --note "release 4.2"
///
/// After a key has leaked, remove what was pushed with it:
///   weir ref list --by token:ci --since 2026-11-02T08:00:00Z
///   weir ref rm --by token:ci --since 2026-11-02T08:00:00Z
///
/// The next build pushes them again. Their blobs can be read by digest until they are evicted:
/// to erase a secret, use `weir blob purge`.
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Refs {
    #[command(subcommand)]
    command: RefsCommand,
}

#[derive(Subcommand)]
enum RefsCommand {
    /// List refs: when each was pushed, by whom, its instance and its URI
    List(Reading),
    /// Show refs with everything that is known of them, and which rules keep them
    Show(Reading),
    Explain(Explain),
    Pin(PinArgs),
    Export(Export),
    /// End pins: from then on only the retention rules decide
    Unpin(Selection),
    /// Remove refs, and list them. Those that are pinned stay
    Rm(Selection),
}

/// Say why refs are there, or why they are gone
///
/// Each node remembers some 200,000 refs that were removed while it ran: another one may know
/// more.
///
/// Example: weir ref explain --element components/gcc.bst
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Explain {
    #[command(flatten)]
    selection: Selection,
}

/// Write refs to a folder, with all blobs that they need
///
/// For tape, or for another cluster: `weir import` reads it. Writes only what is not there yet,
/// and verifies it. It does not count as a use.
///
/// Examples:
///   weir ref export /srv/archive --pinned
///   weir import /srv/archive https://cache.other-site.example:8980
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Export {
    /// The folder
    dir: PathBuf,
    #[command(flatten)]
    reading: Reading,
}

/// A selection of refs that are only read.
#[derive(Args)]
struct Reading {
    #[command(flatten)]
    selection: Selection,
    /// Work without a quorum: take the refs that this node has, which may be outdated
    #[arg(long)]
    stale: bool,
}

impl From<Reading> for Selection {
    fn from(Reading { selection, stale }: Reading) -> Self {
        Self { stale, ..selection }
    }
}

/// Pin refs: all blobs that they need stay, and pushes change nothing
///
/// Says at once what is missing: a key without an artifact, or an artifact that lacks a blob.
/// Then the exit status is 1, and the others are pinned all the same.
///
/// Examples:
///   bst show --deps all --format '%{full-key}' app.bst | weir ref pin --keys -
///   weir ref pin --element components/gcc.bst --note "last one with Ada" --until 2031-01-01
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct PinArgs {
    #[command(flatten)]
    selection: Selection,
    /// Day or time at which the pin ends, or 90d for in 90 days. Without it, never
    #[arg(long, value_name = "TIME", value_parser = end)]
    until: Option<u64>,
    /// The reason, for people
    #[arg(long, default_value = "", hide_default_value = true)]
    note: String,
}

#[derive(Args)]
struct Selection {
    #[command(flatten)]
    node: NodeArgs,
    /// URI of the refs; one * stands for anything
    #[arg(value_name = "URI")]
    uri: Option<String>,
    /// Only artifacts of this BuildStream element, as bst prints it; one * stands for anything
    #[arg(long, value_name = "NAME")]
    element: Option<String>,
    /// Only artifacts of this BuildStream project; one * stands for anything
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Only artifacts with these cache keys: a file with one on each line, or - for standard
    /// input
    #[arg(long, value_name = "FILE")]
    keys: Option<PathBuf>,
    /// Only those that this identity has pushed, e.g. certificate:ci or token:*
    #[arg(long, value_name = "IDENTITY")]
    by: Option<String>,
    /// Only those that were pushed since then: 2026-11-02T08:00:00Z, or 2d for two days ago
    #[arg(long, value_name = "TIME", value_parser = moment)]
    since: Option<u64>,
    /// Only those of this instance and of those below it
    #[arg(long, value_name = "NAME")]
    instance: Option<String>,
    /// Only those that are pinned
    #[arg(long)]
    pinned: bool,
    /// Print one JSON document for each
    #[arg(long)]
    json: bool,
    #[arg(skip)]
    stale: bool,
}

/// Action on the selected refs.
enum Action {
    List,
    Show,
    Explain,
    Pin(Pin),
    Unpin,
    Remove,
}

impl Refs {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let needs_filter = |selection: &Selection| {
            anyhow::ensure!(
                selection.is_narrow(),
                "say which: a URI, --element, --keys, --by or --since; the URI '*' is every ref"
            );
            Ok(())
        };
        let (selection, action) = match self.command {
            RefsCommand::List(reading) => (reading.into(), Action::List),
            RefsCommand::Show(reading) => (reading.into(), Action::Show),
            RefsCommand::Export(Export { dir, reading }) => {
                let selection = Selection::from(reading);
                return block_on(export::run(&dir, &selection.node, selection.filter(false)?))?;
            }
            RefsCommand::Explain(Explain { selection }) => {
                needs_filter(&selection)?;
                (selection, Action::Explain)
            }
            RefsCommand::Pin(PinArgs {
                selection,
                until,
                note,
            }) => {
                needs_filter(&selection)?;
                let until = until.unwrap_or(0);
                (selection, Action::Pin(Pin { until, note }))
            }
            RefsCommand::Unpin(selection) => {
                needs_filter(&selection)?;
                (selection, Action::Unpin)
            }
            RefsCommand::Rm(selection) => {
                needs_filter(&selection)?;
                (selection, Action::Remove)
            }
        };
        block_on(selection.run(action))?
    }
}

impl Selection {
    fn is_narrow(&self) -> bool {
        let Self { keys, since, .. } = self;
        let names = [&self.uri, &self.element, &self.project, &self.by];
        names.iter().any(|name| name.is_some()) || keys.is_some() || since.is_some()
    }

    /// The refs that are meant; `judged` if it is to be said who keeps them.
    fn filter(&self, judged: bool) -> anyhow::Result<RefFilter> {
        // To a node an empty name is no condition.
        let element = self.element.as_deref().map(normal_element);
        let names = [&self.uri, &element, &self.project, &self.by];
        anyhow::ensure!(
            !names.into_iter().flatten().any(String::is_empty),
            "the URI, --element, --project or --by is empty; '*' stands for anything"
        );
        let text = |option: &Option<String>| option.clone().unwrap_or_default();
        let keys = match &self.keys {
            Some(file) => read_keys(file)?,
            None => BTreeSet::new(),
        };
        Ok(RefFilter {
            uri: text(&self.uri),
            pushed_by: text(&self.by),
            pushed_since: self.since.unwrap_or_default(),
            instance: self.instance.clone(),
            project: text(&self.project),
            element: text(&self.element),
            keys: keys.into_iter().collect(),
            pinned: self.pinned.then_some(true),
            judged,
            stale: self.stale,
        })
    }

    async fn run(self, action: Action) -> anyhow::Result<ExitCode> {
        let filter = self.filter(matches!(action, Action::Show | Action::Explain))?;
        let mut without_ref: BTreeSet<_> = filter.keys.iter().cloned().collect();
        let mut admin = admin_client::connect(&self.node).await?;
        let pin = |pin| PinRefsRequest {
            filter: Some(filter.clone()),
            pin,
        };
        let removed = match &action {
            Action::Explain => {
                let removed = admin.list_removed(filter.clone()).await;
                Some(removed.map_err(admin_client::explain)?.into_inner())
            }
            _ => None,
        };
        let rows = match &action {
            Action::List | Action::Show | Action::Explain => admin.list_refs(filter).await,
            Action::Remove => admin.remove_refs(filter).await,
            Action::Pin(with) => admin.pin_refs(pin(Some(with.clone()))).await,
            Action::Unpin => admin.pin_refs(pin(None)).await,
        };
        let explain = match action {
            Action::List | Action::Show if !self.stale => suggest_stale,
            _ => admin_client::explain,
        };
        let mut rows = rows.map_err(explain)?.into_inner();
        let (mut count, mut left) = (0_u64, 0_u64);
        while let Some(row) = rows.message().await.map_err(admin_client::explain)? {
            let key = row.uri.rsplit('/').next().unwrap_or_default();
            without_ref.remove(key);
            let why_left = match &action {
                Action::Remove if row.pin.is_some() => Some("is pinned and stays".to_owned()),
                Action::Pin(_) if !row.lacks.is_empty() => {
                    Some(format!("is not pinned: no node has its blob {}", row.lacks))
                }
                _ => None,
            };
            if let Some(why) = why_left {
                left += 1;
                note(&format!("{} {why}", row.uri));
                continue;
            }
            count += 1;
            match (self.json, &action) {
                (true, _) => say(document(&row)),
                (false, Action::Show | Action::Explain) => say(details(&row)),
                (false, _) => say(line(&row)),
            }
        }
        if let Some(mut removed) = removed {
            while let Some(gone) = removed.message().await.map_err(admin_client::explain)? {
                let key = gone.uri.rsplit('/').next().unwrap_or_default();
                without_ref.remove(key);
                count += 1;
                say(match self.json {
                    true => removed_document(&gone),
                    false => format!(
                        "{}\n  removed   {}: {}",
                        gone.uri,
                        time_text(gone.at),
                        gone.why
                    ),
                });
            }
        }
        for key in &without_ref {
            note(&format!("no artifact has the key {key}"));
        }
        note(&match action {
            Action::List | Action::Show | Action::Explain => format!("{count} refs"),
            Action::Remove => format!("{count} refs were removed"),
            Action::Pin(_) => format!("{count} refs are pinned"),
            Action::Unpin => format!("{count} refs are not pinned any more"),
        });
        Ok(match left > 0 || !without_ref.is_empty() {
            true => ExitCode::FAILURE,
            false => ExitCode::SUCCESS,
        })
    }
}

/// As [`admin_client::explain`], for commands that have the option `--stale`.
pub(super) fn suggest_stale(status: tonic::Status) -> anyhow::Error {
    let is_unavailable = status.code() == tonic::Code::Unavailable;
    let error = admin_client::explain(status);
    match is_unavailable {
        true => anyhow::anyhow!("{error}\nTo read the refs that this node has, add --stale"),
        false => error,
    }
}

/// Reads the cache keys in a file, one on each line.
fn read_keys(file: &Path) -> anyhow::Result<BTreeSet<String>> {
    let text = rules_file::read_text(file)?;
    let keys: BTreeSet<_> = text.split_whitespace().map(str::to_owned).collect();
    anyhow::ensure!(!keys.is_empty(), "there are no keys in {}", file.display());
    Ok(keys)
}

pub(super) fn line(row: &RefRow) -> String {
    let at = time_text(row.pushed_at);
    let instance = match &*row.instance {
        "" => "-",
        named => named,
    };
    format!("{at}  {}  {instance}  {}", row.pushed_by, row.uri)
}

/// End and note of a pin.
fn pin_text(pin: &Pin) -> String {
    let until = match pin.until {
        0 => "for ever".to_owned(),
        end => format!("until {}", time_text(end)),
    };
    match &*pin.note {
        "" => until,
        note => format!("{until}: {note}"),
    }
}

fn details(row: &RefRow) -> String {
    let kept = match &row.kept_by[..] {
        [] => "by its last use alone".to_owned(),
        rules => format!("by {}", rules.join(", ")),
    };
    let pushed = format!("{} by {}", time_text(row.pushed_at), row.pushed_by);
    let pinned = row.pin.as_ref().map_or("no".into(), pin_text);
    let mut fields = vec![
        ("instance", row.instance.clone()),
        ("blob", row.digest.clone()),
        ("pushed", pushed),
        ("kept", kept),
        ("pinned", pinned),
    ];
    if !row.without.is_empty() {
        fields.push(("without", row.without.join(", ")));
    }
    if row.expire_at > 0 {
        fields.push(("expires", time_text(row.expire_at)));
    }
    let fields = fields.iter().filter(|(_, value)| !value.is_empty());
    let fields: Vec<_> = fields
        .map(|(name, value)| format!("\n  {name:<9} {value}"))
        .collect();
    format!("{}{}", row.uri, fields.concat())
}

fn removed_document(gone: &RemovedRef) -> String {
    json!({
        "instance": gone.instance,
        "uri": gone.uri,
        "removed_at": time_text(gone.at),
        "why": gone.why,
    })
    .to_string()
}

pub(super) fn document(row: &RefRow) -> String {
    let pin = row.pin.as_ref().map(|pin| {
        let until = (pin.until > 0).then(|| time_text(pin.until));
        json!({ "until": until, "note": pin.note })
    });
    json!({
        "kind": row.kind,
        "instance": row.instance,
        "uri": row.uri,
        "qualifiers": row.qualifiers,
        "digest": row.digest,
        "pushed_at": time_text(row.pushed_at),
        "pushed_by": row.pushed_by,
        "pin": pin,
        "without": row.without,
        "kept_by": row.kept_by,
    })
    .to_string()
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    #[test]
    fn an_empty_name_does_not_select_every_ref() {
        let filter = |word: &str| {
            let command = Selection::augment_args(Command::new("rm"));
            let matches = command.try_get_matches_from(["rm", word]).unwrap();
            Selection::from_arg_matches(&matches).unwrap().filter(false)
        };
        for empty in [
            "",
            "--by=",
            "--project=",
            "--element=",
            "--element=.bst",
            "--element=sdk.bst:",
        ] {
            assert!(filter(empty).is_err(), "{empty:?}");
        }
        for meant in ["*", "--element=sdk.bst:gcc.bst", "--instance="] {
            filter(meant).unwrap();
        }
    }
}
