//! `weir history`: shows who changed refs, pins and the cluster.

use std::time::Duration;

use clap::{Args, builder::NonEmptyStringValueParser};
use serde_json::{Value, json};
use tonic::{Code, Status};
use weir_core::types::{printable::printable, units::display::time_text};
use weir_proto::cluster::{
    HistoryEntry, ListHistoryRequest, RefName,
    history_entry::{Change, Value as RefValue},
};

use crate::cli::{
    NodeArgs, Output,
    shared::{
        history::{
            connect, name_text, non_empty, pin_document, pin_text, short_digest, warn_if_incomplete,
        },
        identity,
        terminal::{json_help, note, try_say, warn_once},
        times::Moment,
    },
};

/// The interval at which `--follow` requests new entries. Each request is authorized again, so a
/// revoked token stops receiving them.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of refs that the text of one entry names. The JSON output has all of them.
const MAX_NAMED_REFS: usize = 3;

/// Show who replaced or removed refs, and who changed pins or the cluster
///
/// Entries are printed oldest first. The first push of a ref makes no entry: see
/// `weir ref list`. Administrative changes and addresses need the admin permission.
///
/// Examples:
///   weir history --by token:ci --since 2d
///   weir history --follow --json >> audit.jsonl
///   weir ref get @42 --output old.tar    # the value that entry 42 replaced
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print JSON, one document per line"))]
pub(crate) struct History {
    #[command(flatten)]
    node: NodeArgs,
    /// Only changes of the refs with this URI; one * is a wildcard
    #[arg(value_name = "URI", value_parser = NonEmptyStringValueParser::new())]
    uri: Option<String>,
    /// Only changes by this identity, as in access rules, e.g. certificate:ci or token:*
    #[arg(long, value_name = "IDENTITY", value_parser = identity::parse)]
    by: Option<String>,
    /// Only changes since this time: 2026-11-02T08:00:00Z, or 2d for two days ago
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    since: Option<Moment>,
    /// Only changes of refs in this instance and those below it
    #[arg(long, value_name = "NAME")]
    instance: Option<String>,
    /// Keep printing new entries
    #[arg(long, short)]
    follow: bool,
    #[command(flatten)]
    output: Output,
}

impl History {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let since = Moment::resolve(self.since, &self.node).await?;
        let mut request = ListHistoryRequest {
            uri: self.uri.clone().unwrap_or_default(),
            by: self.by.clone().unwrap_or_default(),
            since: since.unwrap_or_default(),
            instance: self.instance.clone(),
            cursor: Vec::new(),
        };
        let mut client = connect(&self.node).await?;
        let mut has_reported = false;
        loop {
            let is_first = request.cursor.is_empty();
            let page = match client.list_history(request.clone()).await {
                Err(status) if self.follow && !is_first && is_outage(&status) => {
                    warn_once("the node does not respond; retrying until it does");
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
                page => page?.into_inner(),
            };
            if let Some(since) = since.filter(|_| is_first) {
                warn_if_incomplete(since, page.complete_since, "earlier changes may be missing");
            }
            if page.unconfirmed {
                warn_once("this node has no quorum, so the newest entries may be missing");
            }
            if page.missed {
                note("warning: some entries were discarded before they could be shown");
            }
            for entry in &page.entries {
                has_reported = true;
                let printed = if self.output.json {
                    try_say(document(entry))
                } else {
                    try_say(text(entry))
                };
                // A closed pipe (`weir history | head`) ends the command.
                if printed.is_err() {
                    return Ok(());
                }
            }
            request.cursor = page.cursor;
            if page.more {
                continue;
            }
            if !std::mem::replace(&mut has_reported, true) {
                identity::note_no_match("no entry matches", &request.by);
                if request.uri.matches('*').count() > 1 {
                    note("Only one * in a URI is a wildcard.");
                }
            }
            if !self.follow {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns `true` if the status has one of the codes that a broken connection can cause.
fn is_outage(status: &Status) -> bool {
    use Code::{Cancelled, DeadlineExceeded, Unavailable, Unknown};
    matches!(
        status.code(),
        Unavailable | Unknown | Cancelled | DeadlineExceeded
    )
}

fn event_name(entry: &HistoryEntry) -> &'static str {
    match &entry.change {
        Some(Change::Ref(it)) if it.new.is_none() => "removed",
        Some(Change::Ref(_)) => "replaced",
        Some(Change::Dropped(_)) => "dropped",
        Some(Change::Pin(it)) if it.new.is_none() => "unpinned",
        Some(Change::Pin(_)) => "pinned",
        Some(Change::Admin(_)) => "changed",
        None => "unknown",
    }
}

pub(crate) fn text(entry: &HistoryEntry) -> String {
    let names = entry.refs.iter().take(MAX_NAMED_REFS).map(name_text);
    let mut subject = Vec::from_iter(names).join(", ");
    if entry.refs.len() > MAX_NAMED_REFS {
        subject += &format!(" and {} more", entry.refs.len() - MAX_NAMED_REFS);
    }
    let value = |value: &RefValue| {
        let outcome = if value.failed { " (failed)" } else { "" };
        format!(
            "{} by {}{outcome}",
            short_digest(&value.digest),
            value.pushed_by
        )
    };
    let (values, reason) = match &entry.change {
        Some(Change::Ref(it)) => (
            [&it.old, &it.new].map(|side| side.as_ref().map(value)),
            &*it.reason,
        ),
        Some(Change::Dropped(it)) => {
            subject = format!("a push of {} to {subject}", short_digest(&it.pushed));
            ([None, None], &*it.explanation)
        }
        Some(Change::Pin(it)) => ([&it.old, &it.new].map(|pin| pin.as_ref().map(pin_text)), ""),
        Some(Change::Admin(it)) => {
            subject.clone_from(&it.subject);
            ([Some(it.old.clone()), Some(it.new.clone())], "")
        }
        None => ([None, None], ""),
    };
    let mut author = identity::with_details(&entry.by, &entry.by_details);
    author.extend(non_empty(&entry.address).map(|text| format!(" from {text}")));
    let id = entry.id;
    let at = time_text(entry.at);
    let event = event_name(entry);
    let mut lines = vec![format!("@{id}  {at}  {author}  {event} {subject}")];
    for (sign, value) in ['-', '+'].into_iter().zip(values) {
        let value = value.unwrap_or_default();
        lines.extend(value.lines().map(|line| format!("    {sign} {line}")));
    }
    lines.extend((!reason.is_empty()).then(|| format!("    {reason}")));
    Vec::from_iter(lines.iter().map(|line| printable(line))).join("\n")
}

fn document(entry: &HistoryEntry) -> Value {
    let value = |row: &RefValue| {
        json!({
            "digest": row.digest,
            "pushed_at": time_text(row.pushed_at),
            "pushed_by": row.pushed_by,
        "failed": row.failed,
        })
    };
    let ([old, new], subject, reason) = match &entry.change {
        Some(Change::Ref(it)) => (
            [&it.old, &it.new].map(|side| side.as_ref().map(value)),
            "",
            &*it.reason,
        ),
        Some(Change::Dropped(it)) => (
            [&it.kept, &it.pushed]
                .map(|value| non_empty(value).map(|text| json!({ "digest": text }))),
            "",
            &*it.reason,
        ),
        Some(Change::Pin(it)) => (
            [&it.old, &it.new].map(|pin| pin.as_ref().map(pin_document)),
            "",
            "",
        ),
        Some(Change::Admin(it)) => (
            [&it.old, &it.new].map(|text| non_empty(text).map(Value::from)),
            &*it.subject,
            "",
        ),
        None => ([None, None], "", ""),
    };
    let name = |name: &RefName| json!({ "instance": name.instance, "uri": name.uri });
    json!({
        "id": entry.id,
        "at": time_text(entry.at),
        "by": entry.by,
        "by_details": entry.by_details,
        "address": non_empty(&entry.address),
        "event": event_name(entry),
        "refs": Value::from_iter(entry.refs.iter().map(name)),
        "subject": non_empty(subject),
        "old": old,
        "new": new,
        "reason": non_empty(reason),
    })
}
