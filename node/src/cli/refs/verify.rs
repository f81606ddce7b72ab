//! `weir ref verify`: checks that refs can be pulled, and how safe they are.

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::Args;
use serde_json::json;
use tonic::Code;
use weir_core::types::{printable::printable, units::display::bytes_text};
use weir_proto::cluster::{RefRow, VerifiedRef, VerifyRefsRequest};

use super::{Empty, Reading, Selection, output};
use crate::cli::{
    admin_client, say,
    terminal::{ProgressLine, note},
};

/// A check that is faster than this shows no progress.
const QUIET: Duration = Duration::from_secs(1);

/// Check every blob of refs, on the nodes and in the archive
///
/// Prints for each ref the fewest copies and zones that any of its blobs has on the nodes, and its
/// state in the archive. A check does not count as a use.
///
/// Exit code: 1 if a ref is damaged on the nodes or in the archive, or cannot be checked now.
///
/// Examples:
///   weir ref verify --pin 4.2
///   weir ref verify --pinned --read
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Verify {
    #[command(flatten)]
    reading: Reading,
    /// Also read and hash each blob, from one node and from the bucket
    #[arg(long)]
    read: bool,
    /// Succeed if no ref matches
    #[arg(long)]
    allow_empty: bool,
}

impl Verify {
    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        let selection = Selection::from(self.reading);
        let mut tally = selection.begin(false).await?;
        let mut admin = admin_client::connect(&selection.node).await?;
        let request = VerifyRefsRequest {
            filter: Some(tally.filter.clone()),
            read: self.read,
        };
        let explain = |status: tonic::Status| match status.code() {
            Code::Unimplemented => anyhow::anyhow!("this node runs a weir that cannot verify refs"),
            _ => selection.explain_read(status),
        };
        let mut updates = admin
            .verify_refs(request)
            .await
            .map_err(explain)?
            .into_inner();
        let (mut progress, mut fewest) = (ProgressLine::default(), None::<(u32, u32)>);
        let started = Instant::now();
        while let Some(update) = updates.message().await.map_err(admin_client::explain)? {
            if let Some(mut verified) = update.verified {
                let row = verified.row.take().unwrap_or_default();
                progress.end();
                tally.count(&row.uri);
                say(match selection.json {
                    true => document(&row, &verified),
                    false => line(&row, &verified),
                });
                if let Some(why) = problem(&verified) {
                    tally.fail(&row.uri, &printable(&why));
                }
                if verified.blobs > 0 {
                    let (copies, zones) = fewest.unwrap_or((u32::MAX, u32::MAX));
                    fewest = Some((copies.min(verified.copies), zones.min(verified.zones)));
                }
            } else if started.elapsed() >= QUIET {
                let (refs, blobs) = (tally.selected, update.checked_blobs);
                progress.show(&format!("checked {refs} refs and {blobs} blobs"));
            }
        }
        progress.end();
        let (intact, all) = (tally.succeeded(), tally.selected);
        let copies = fewest.map(|(copies, zones)| {
            format!("; the fewest copies on the nodes are {copies}, in {zones} zones")
        });
        note(&format!(
            "{intact} of {all} refs are intact{}",
            copies.unwrap_or_default()
        ));
        tally.finish(Empty::of_keeping(self.allow_empty))
    }
}

fn state(verified: &VerifiedRef) -> &'static str {
    match (verified.missing, verified.unknown) {
        (0, 0) => "ok",
        (0, _) => "unknown",
        _ => "damaged",
    }
}

/// What keeps a ref from counting as intact.
fn problem(verified: &VerifiedRef) -> Option<String> {
    let VerifiedRef {
        missing,
        unknown,
        detail,
        ..
    } = verified;
    Some(match &*verified.archive {
        _ if *missing > 0 => {
            let named = verified.missing_blobs.join(", ");
            format!("lacks {missing} blobs, among them {named}")
        }
        _ if !detail.is_empty() => format!("cannot be checked now: {detail}"),
        _ if *unknown > 0 => format!("has {unknown} blobs that may be on a node that is down"),
        "damaged" => "is incomplete in the bucket; run `weir archive verify --repair`".into(),
        _ => return None,
    })
}

fn line(row: &RefRow, verified: &VerifiedRef) -> String {
    let VerifiedRef {
        blobs,
        copies,
        zones,
        archive,
        ..
    } = verified;
    let place = match &*row.instance {
        "" => String::new(),
        instance => format!(" in {}", printable(instance)),
    };
    format!(
        "{:<7}  copies {copies}  zones {zones}  archive {:<11}  {blobs:>6} blobs {:>9}  {}{place}",
        state(verified),
        printable(archive),
        bytes_text(verified.bytes),
        printable(&row.uri),
    )
}

fn document(row: &RefRow, verified: &VerifiedRef) -> String {
    let document = json!({
        "ref": output::row_document(row),
        "state": state(verified),
        "blobs": verified.blobs,
        "bytes": verified.bytes,
        "copies": verified.copies,
        "zones": verified.zones,
        "archive": verified.archive,
        "missing": verified.missing,
        "missing_blobs": verified.missing_blobs,
        "unknown": verified.unknown,
        "problem": problem(verified),
    });
    document.to_string()
}
