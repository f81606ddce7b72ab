//! `weir ref`: lists, pins and removes refs, and looks into artifacts.

mod contents;
mod diff;
mod export;
mod instances;
pub(crate) mod key_list;
mod output;
mod pins;
mod remote;
pub(crate) mod selection;
mod verify;

use std::path::PathBuf;

use anyhow::ensure;
use clap::{Args, Subcommand};
use weir_admin::guard::Consent;
use weir_core::clock::unix_now;
use weir_metadata::refs::rows::pins_of_row;
use weir_monitor::status::{count_phrase, count_text};

use self::{
    output::Lines,
    selection::{OnEmpty, Selection},
};
use crate::cli::shared::{confirmation::Confirmation, ref_rows, terminal::note};

/// List, inspect, pin and remove refs: the names of artifacts, sources and other results
///
/// To protect a release and everything it was built from against eviction:
///   bst show --deps all --format '%{full-key}' app.bst \
///     | weir ref pin --keys - --name 4.2 --until 2031-01-01
///
/// To undo what was pushed with a leaked key, use `weir revert`. The blobs of removed refs
/// can be read by digest until they are evicted: to erase a secret, use `weir blob purge`.
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Refs {
    #[command(subcommand)]
    command: RefsCommand,
}

#[derive(Subcommand)]
enum RefsCommand {
    /// List refs with their push time, pusher, instance and URI
    #[command(visible_alias = "ls")]
    List(ReadSelection),
    /// Show all details of refs, and which rules retain them
    Show(ReadSelection),
    Explain(Explain),
    Files(contents::Files),
    Log(contents::Log),
    Get(contents::Get),
    Diff(diff::Diff),
    Pin(pins::Add),
    /// List pins by name, with their number of refs, size and expiry
    Pins(ReadSelection),
    Unpin(pins::Unpin),
    Verify(verify::Verify),
    Export(Export),
    /// Remove refs, and list them. Pinned refs remain
    ///
    /// A pattern that matches refs which a retention rule keeps needs confirmation.
    #[command(visible_alias = "remove")]
    Rm(Remove),
}

/// Explain why refs exist, or why they were removed
///
/// With --instance, the command also searches the fallback of that instance. Removals that
/// the history no longer has are known only to the nodes that were running at the time.
///
/// Example: weir ref explain --element components/gcc.bst
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Explain {
    #[command(flatten)]
    selection: Selection,
}

/// Export refs and all their blobs to a directory
///
/// For tape, or for another cluster: `weir import` reads the directory. Writes only
/// the files that are missing or damaged. An export does not count as a use.
///
/// Examples:
///   weir ref export /srv/archive --pinned
///   weir ref export /srv/release-4.2 --pin 4.2
///   weir import /srv/archive https://cache.other-site.example:8980
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Export {
    /// The directory
    dir: PathBuf,
    #[command(flatten)]
    reading: ReadSelection,
    /// Succeed if no ref matches
    #[arg(long)]
    allow_empty: bool,
}

#[derive(Args)]
struct Remove {
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    confirmation: Confirmation,
    /// Succeed if no ref matches, or a key has no artifact
    #[arg(long)]
    allow_empty: bool,
}

/// A selection of refs that are only read.
#[derive(Args)]
struct ReadSelection {
    #[command(flatten)]
    selection: Selection,
    /// Work without a quorum: use this node's refs, which may be stale
    #[arg(long)]
    stale: bool,
}

impl From<ReadSelection> for Selection {
    fn from(mut reading: ReadSelection) -> Self {
        reading.selection.stale = reading.stale;
        reading.selection
    }
}

impl Refs {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            RefsCommand::List(reading) => list(&reading.into()).await,
            RefsCommand::Show(reading) => show(&reading.into(), false).await,
            RefsCommand::Explain(Explain { selection }) => {
                selection.require_condition()?;
                show(&selection, true).await
            }
            RefsCommand::Files(files) => files.run().await,
            RefsCommand::Log(log) => log.run().await,
            RefsCommand::Get(get) => get.run().await,
            RefsCommand::Diff(diff) => diff.run().await,
            RefsCommand::Pin(add) => add.run().await,
            RefsCommand::Pins(reading) => pins::list(&reading.into()).await,
            RefsCommand::Unpin(unpin) => unpin.run().await,
            RefsCommand::Verify(verify) => verify.run().await,
            RefsCommand::Export(export) => {
                let empty = OnEmpty::of_keeping(export.allow_empty);
                export::run(&export.dir, &export.reading.into(), empty).await
            }
            RefsCommand::Rm(remove) => remove.run().await,
        }
    }
}

async fn list(selection: &Selection) -> anyhow::Result<()> {
    let mut tally = selection.begin(selection.output.json).await?;
    tally.filter.brief = !selection.output.json && !selection.pinned;
    let mut admin = selection.node.admin().await?;
    let mut rows = tally.list(&mut admin).await?;
    let mut lines = Lines::new(selection, selection.pinned || selection.pin.is_some());
    while let Some(row) = tally.next(&mut rows).await? {
        lines.print(&row);
    }
    note(&count_text(tally.selected, "ref"));
    tally.finish(OnEmpty::Allowed)
}

async fn show(selection: &Selection, explains: bool) -> anyhow::Result<()> {
    let mut tally = selection.begin(true).await?;
    tally.filter.with_fallback = explains;
    let mut admin = selection.node.admin().await?;
    let mut rows = tally.list(&mut admin).await?;
    while let Some(row) = tally.next(&mut rows).await? {
        let text = output::details(&row);
        let document = ref_rows::row_document(&row);
        selection.output.report(text, &document);
    }
    // Nodes do not remember the pins and the build outcome of a removed ref.
    if explains && selection.pin.is_none() && !selection.failed && !selection.with_sources {
        let mut removed = admin.list_removed(tally.filter.clone()).await?.into_inner();
        while let Some(removal) = removed.message().await? {
            tally.count(&removal.uri);
            output::print_removed(&removal, selection.output);
        }
    }
    note(&count_text(tally.selected, "ref"));
    tally.finish(OnEmpty::Allowed)
}

impl Remove {
    async fn run(self) -> anyhow::Result<()> {
        let selection = &self.selection;
        selection.require_condition()?;
        ensure!(
            selection.pin.is_none(),
            "pinned refs cannot be removed; to end a pin, use `weir ref unpin --name NAME`"
        );
        let mut tally = selection.begin(selection.output.json).await?;
        tally.filter.brief = !selection.output.json;
        let mut admin = selection.node.admin().await?;
        let filter = tally.filter.clone();
        let mut lines = Lines::new(selection, false);
        let remove = async |consent: Consent| {
            let rows = if self.confirmation.dry_run {
                admin.list_refs(filter.clone()).await?
            } else {
                admin.remove_refs(consent.request(filter.clone())).await?
            };
            let mut rows = rows.into_inner();
            while let Some(row) = tally.next(&mut rows).await? {
                // A removal returns only active pins, but the listing of a dry run includes expired
                // ones.
                let holds = |until| !self.confirmation.dry_run || until == 0 || until > unix_now();
                if pins_of_row(&row).iter().any(|pin| holds(pin.until)) {
                    tally.fail(&row.uri, "is pinned, so it is not removed")
                } else {
                    lines.print(&row)
                }
            }
            Ok(())
        };
        self.confirmation.confirming(remove).await?;
        let count = tally.succeeded();
        note(&if self.confirmation.dry_run {
            format!(
                "{} would be removed; nothing was changed",
                count_text(count, "ref")
            )
        } else {
            format!("{} removed", count_phrase(count, "ref was", "refs were"))
        });
        tally.finish(OnEmpty::of_removal(self.allow_empty))
    }
}
