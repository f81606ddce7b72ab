//! `weir archive verify`: finds damage in the bucket.

use anyhow::ensure;
use clap::Args;
use serde_json::{Value, json};
use weir_core::types::{printable::printable, units::display::bytes_text};
use weir_monitor::status::{count_phrase, count_text};
use weir_proto::cluster::{VerifyArchiveRequest, VerifyArchiveResponse};

use crate::cli::{
    Output,
    shared::{
        admin_client::{Client, next},
        runner::Exit,
        terminal::ProgressLine,
    },
};

/// Check the packs and backups in the bucket, and that every archived ref has all its blobs there
///
/// Downloads the whole archive to one node, unless --quick is given. Exits with 1 if it
/// finds a problem.
///
/// Examples:
///   weir archive verify --quick
///   weir archive verify --repair
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Verify {
    /// Read only the table of each pack, not its blobs
    #[arg(long)]
    quick: bool,
    /// Replace damaged packs, as far as their blobs still exist. Write a new backup, and stop
    /// reporting the edited or damaged ones
    #[arg(long)]
    repair: bool,
}

impl Verify {
    pub(super) async fn run(self, mut admin: Client, output: Output) -> anyhow::Result<()> {
        let Self { quick, repair } = self;
        let call = admin.verify_archive(VerifyArchiveRequest { quick, repair });
        let mut updates = call.await?.into_inner();
        let mut sum = VerifyArchiveResponse::default();
        let mut progress = ProgressLine::default();
        while let Some(mut update) = next(&mut updates).await? {
            let packs = update.packs;
            let total = update.total_packs;
            let refs = update.refs;
            let all = count_text(total, "pack");
            let refs_text = count_text(refs, "ref");
            progress.show_part(&format!("{packs} of {all}, {refs_text}"), packs, total);
            sum.damaged.append(&mut update.damaged);
            sum.incomplete.append(&mut update.incomplete);
            (sum.packs, sum.bytes, sum.refs) = (packs, update.bytes, refs);
        }
        progress.end();
        output.report(text(&sum, quick, repair), &document(&sum));
        ensure!(is_intact(&sum), Exit::FAILURE);
        Ok(())
    }
}

fn is_intact(sum: &VerifyArchiveResponse) -> bool {
    sum.damaged.is_empty() && sum.incomplete.is_empty()
}

fn text(sum: &VerifyArchiveResponse, is_quick: bool, is_repaired: bool) -> String {
    let damaged = sum.damaged.iter();
    let damaged = damaged.map(|object| format!("damaged: {}: {}", object.name, object.problem));
    let incomplete = sum.incomplete.iter().map(|incomplete_ref| {
        let place = match &*incomplete_ref.instance {
            "" => String::new(),
            instance => format!(" in {instance}"),
        };
        let uri = &incomplete_ref.uri;
        let missing = incomplete_ref.missing_blobs;
        format!(
            "incomplete: {uri}{place}: {} missing",
            count_phrase(missing, "blob is", "blobs are")
        )
    });
    let findings = damaged.chain(incomplete);
    let mut text: String = findings
        .map(|finding| format!("{}\n", printable(&finding)))
        .collect();
    let packs = count_text(sum.packs, "pack");
    let refs = count_text(sum.refs, "ref");
    let bytes = bytes_text(sum.bytes);
    // A quick check counts only the bytes of the tables, which is not the size of the packs.
    let size = if is_quick {
        "tables only"
    } else {
        bytes.as_str()
    };
    text += &format!("{packs} ({size}) and {refs} were verified: ");
    if is_intact(sum) {
        return text + "the archive is intact";
    }
    let next_step = if is_repaired {
        "Run `weir archive sync`, then verify again"
    } else {
        "To repair what can be repaired: weir archive verify --repair"
    };
    let damaged = count_text(sum.damaged.len(), "damaged object");
    let incomplete = count_text(sum.incomplete.len(), "incomplete ref");
    text + &format!("{damaged}, {incomplete}\n{next_step}")
}

fn document(sum: &VerifyArchiveResponse) -> Value {
    let damaged = sum.damaged.iter();
    let damaged = damaged.map(|object| json!({ "name": object.name, "problem": object.problem }));
    let incomplete = sum.incomplete.iter().map(
        |incomplete_ref| json!({ "instance": incomplete_ref.instance, "uri": incomplete_ref.uri, "missing_blobs": incomplete_ref.missing_blobs }),
    );
    json!({
        "packs": sum.packs,
        "bytes": sum.bytes,
        "refs": sum.refs,
        "damaged": Vec::from_iter(damaged),
        "incomplete": Vec::from_iter(incomplete),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_check_prints_a_size() {
        let sum = VerifyArchiveResponse {
            packs: 1,
            bytes: 4096,
            refs: 3,
            ..VerifyArchiveResponse::default()
        };
        assert!(text(&sum, false, false).starts_with("1 pack (4.0 KiB) and 3 refs were"));
        assert!(text(&sum, true, false).starts_with("1 pack (tables only) and 3 refs were"));
    }
}
