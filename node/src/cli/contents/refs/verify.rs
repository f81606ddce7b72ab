//! `weir ref verify`: checks that refs can be pulled, and how safe they are.

use clap::Args;
use serde_json::{Value, json};
use weir_core::types::{printable::printable, units::display::bytes_text};
use weir_metadata::refs::RefFlags;
use weir_monitor::status::{count_phrase, count_text};
use weir_proto::cluster::{RefRow, VerifiedRef, VerifyRefsRequest};

use super::{
    ReadSelection,
    selection::{OnEmpty, Selection},
};
use crate::cli::shared::{
    ref_rows,
    terminal::{ProgressLine, note},
};

/// Check that clients would get refs now, with every blob, from the nodes or the archive
///
/// Prints for each ref the fewest copies and zones that any of its blobs has on the nodes, and its
/// state in the archive. A check does not count as a use. An instance with a fallback is checked only
/// if --instance names it.
///
/// Exit code: 1 if a ref is damaged on the nodes or in the archive, is a miss for the clients of
/// its instance, is a failed build, or cannot be checked now.
///
/// Examples:
///   weir ref verify --pin 4.2
///   weir ref verify --pinned --read
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Verify {
    #[command(flatten)]
    reading: ReadSelection,
    /// Also read and hash every copy on the nodes' disks, and each blob in the bucket
    #[arg(long)]
    read: bool,
    /// Accept failed builds; --failed implies this
    #[arg(long)]
    allow_failed: bool,
    /// Succeed if no ref matches
    #[arg(long)]
    allow_empty: bool,
}

impl Verify {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let selection = Selection::from(self.reading);
        let mut tally = selection.begin(false).await?;
        tally.filter.brief = !selection.output.json;
        let allows_failed = self.allow_failed || tally.filter.failed;
        let mut admin = selection.node.admin().await?;
        let request = VerifyRefsRequest {
            filter: Some(tally.filter.clone()),
            read: self.read,
        };
        let updates = admin.verify_refs(request).await;
        let mut updates = updates
            .map_err(|status| selection.explain_read(status))?
            .into_inner();
        let mut progress = ProgressLine::default();
        let mut fewest = None::<(u32, u32)>;
        while let Some(update) = updates.message().await? {
            if let Some(mut verified) = update.verified {
                let row = verified.row.take().unwrap_or_default();
                let is_failure = RefFlags::from_bits_truncate(row.flags).contains(RefFlags::FAILED);
                let verdict = Verdict::of(&verified, is_failure && !allows_failed);
                progress.clear();

                tally.count_row(&row);
                let text = line(&row, &verified, &verdict);
                selection
                    .output
                    .report(text, &document(&row, &verified, &verdict));
                if let Some(reason) = &verdict.problem {
                    tally.fail(&row.uri, &printable(reason));
                } else {
                    note_caveats(&row, &verified);
                }
                if verified.blobs > 0 {
                    let (copies, zones) = fewest.unwrap_or((u32::MAX, u32::MAX));
                    fewest = Some((copies.min(verified.copies), zones.min(verified.zones)));
                }
            }
            let refs = count_text(tally.selected, "ref");
            let blobs = update.checked_blobs;
            let text = format!("checked {refs} and {}", count_text(blobs, "blob"));
            progress.show_part(&text, update.checked_bytes, update.total_bytes);
        }
        progress.clear();
        let intact = tally.succeeded();
        let all = tally.selected;
        let copies = fewest.map(|(copies, zones)| {
            format!(
                "; the fewest copies on the nodes are {copies}, in {}",
                count_text(zones, "zone")
            )
        });
        note(&format!(
            "{intact} of {} intact{}",
            count_phrase(all, "ref is", "refs are"),
            copies.unwrap_or_default()
        ));
        tally.finish(OnEmpty::of_keeping(self.allow_empty))
    }
}

/// The outcome for one ref.
struct Verdict {
    state: &'static str,
    /// The reason why the ref does not count as intact, if any.
    problem: Option<String>,
}

impl Verdict {
    fn of(verified: &VerifiedRef, is_unwanted_failure: bool) -> Self {
        let VerifiedRef {
            missing,
            unknown,
            detail,
            miss,
            damaged_copies,
            ..
        } = verified;
        let on_nodes = if *unknown > 0 { "unknown" } else { "ok" };
        let (state, mut problem) = if *missing > 0 {
            let named = verified.missing_blobs.join(", ");
            (
                "damaged",
                format!(
                    "lacks {} {named}",
                    count_phrase(missing, "blob:", "blobs, among them")
                ),
            )
        } else if !miss.is_empty() {
            ("miss", format!("is a miss for clients: {miss}"))
        } else if is_unwanted_failure {
            (
                "failed",
                "is a failed build; --allow-failed accepts it".into(),
            )
        } else if !detail.is_empty() {
            (on_nodes, format!("cannot be checked now: {detail}"))
        } else if *unknown > 0 {
            (
                on_nodes,
                format!(
                    "has {} that may be on a node that is down",
                    count_text(unknown, "blob")
                ),
            )
        } else if verified.archive == "damaged" {
            (
                on_nodes,
                "is incomplete in the bucket; run `weir archive verify --repair`".into(),
            )
        } else {
            return Self {
                state: "ok",
                problem: None,
            };
        };
        if *damaged_copies > 0 {
            problem += &format!(
                "; {} damaged",
                count_phrase(
                    damaged_copies,
                    "copy on the nodes was",
                    "copies on the nodes were"
                )
            );
        }
        Self {
            state,
            problem: Some(problem),
        }
    }
}

/// Prints caveats about a ref that counts as intact.
fn note_caveats(row: &RefRow, verified: &VerifiedRef) {
    let uri = printable(&row.uri);
    if let count @ 1.. = verified.damaged_copies {
        note(&format!(
            "{uri} had {}; each blob still has an intact one",
            count_text(count, "damaged copy")
        ));
    }
    if RefFlags::from_bits_truncate(row.flags).contains(RefFlags::OVER_LIMIT) {
        note(&format!(
            "{uri} was pushed beyond the limit of build_reserve, so no rule retains or archives it \
             until there is space; see `weir status`"
        ));
    }
    if row.index_only {
        note(&format!(
            "{uri} has its blobs on another server, which was not checked"
        ));
    }
    if !row.without.is_empty() {
        let parts = row.without.join(", ");
        note(&format!(
            "{uri} no longer has these optional parts: {}",
            printable(&parts)
        ));
    }
}

fn line(row: &RefRow, verified: &VerifiedRef, verdict: &Verdict) -> String {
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
        verdict.state,
        printable(archive),
        bytes_text(verified.bytes),
        printable(&row.uri),
    )
}

fn document(row: &RefRow, verified: &VerifiedRef, verdict: &Verdict) -> Value {
    json!({
        "ref": ref_rows::row_document(row),
        "state": verdict.state,
        "blobs": verified.blobs,
        "bytes": verified.bytes,
        "copies": verified.copies,
        "zones": verified.zones,
        "archive": verified.archive,
        "missing": verified.missing,
        "missing_blobs": verified.missing_blobs,
        "unknown": verified.unknown,
        "damaged_copies": verified.damaged_copies,
        "problem": verdict.problem,
    })
}
