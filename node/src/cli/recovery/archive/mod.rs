//! `weir archive`: the archive in object storage.

mod verify;

use anyhow::Context;
use clap::{Args, Subcommand};
use tonic::Streaming;
use weir_admin::guard::Consent;
use weir_core::types::{
    printable::printable,
    units::display::{bytes_text, duration_text, time_text},
};
use weir_monitor::status::{ArchiveStatus, count_text};
use weir_proto::cluster::{ArchiveUpdate, RemoveArchiveRequest, SyncArchiveRequest};

use crate::cli::{
    NodeArgs, Output,
    shared::{
        admin_client::next, archive_args::Set, confirmation::Confirmation, terminal::ProgressLine,
    },
};

/// Keep pinned and retained refs, and backups, in an S3-compatible bucket
///
/// Refs that are kept by a pin, or by a retention rule with `archive = true`, are copied to
/// the bucket with all their blobs. The nodes may then evict those blobs, and read them
/// back on demand. `weir init --restore s3://…` rebuilds a cluster from the bucket alone.
///
/// Examples:
///   weir archive set s3://backups/weir --credentials /etc/weir/bucket.ini
///   weir archive status
///   weir archive sync
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Archive {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    command: ArchiveCommand,
}

#[derive(Subcommand)]
enum ArchiveCommand {
    Set(Box<SetCommand>),
    /// Show the archive's options, what it holds, and any problems
    Status,
    /// Archive all waiting refs, write a backup and collect garbage now
    ///
    /// Waits until that is done. Exits with 1 if it fails, if refs are left waiting or damaged, or
    /// if a purge stays pending.
    Sync,
    Verify(verify::Verify),
    /// Copy evicted blobs back to the nodes, and stop using the archive
    ///
    /// Nothing in the bucket is deleted.
    #[command(visible_alias = "rm")]
    Remove {
        /// Copy nothing back. Refs whose blobs are only in the bucket are lost
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// Start using an archive, or change its options
///
/// With the URL of the current archive, options that are not given keep their values.
///
/// Prints the fingerprint of the key that signs backups. Keep it, so that a restore can check
/// them with --fingerprint.
///
/// Examples:
///   weir archive set s3://backups/weir --region eu-west-1 --credentials instance-metadata
///   weir archive set s3://weir --endpoint https://minio.example:9000 --credentials /etc/weir/s3
///   weir archive set s3://backups/weir --take-over
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct SetCommand {
    #[command(flatten)]
    set: Set,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl Archive {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let admin = self.node.admin();
        let output = self.output;
        match self.command {
            ArchiveCommand::Set(command) => {
                let SetCommand { set, confirmation } = *command;

                let mut admin = admin.await?;
                let request = set.request(&mut admin).await?;
                let change = async |consent: Consent| {
                    Ok(admin.set_archive(consent.request(request.clone())).await?)
                };
                output.confirm(
                    &confirmation
                        .run(&self.node, change)
                        .await?
                        .into_inner()
                        .message,
                );
            }
            ArchiveCommand::Status => {
                let archive = self.node.status().await?.archive;
                let none = || "The cluster has no archive. See `weir archive set --help`.".into();
                output.report(archive.as_ref().map_or_else(none, status_text), &archive);
            }
            ArchiveCommand::Sync => {
                let updates = admin.await?.sync_archive(SyncArchiveRequest {}).await?;
                output.confirm(&follow(updates.into_inner()).await?);
            }
            ArchiveCommand::Verify(verify) => return verify.run(admin.await?, output).await,
            ArchiveCommand::Remove {
                force,
                confirmation,
            } if confirmation.dry_run => {
                let archive = self.node.status().await?.archive;
                let archive =
                    archive.ok_or_else(|| anyhow::anyhow!("the cluster has no archive"))?;
                let consequence = if force {
                    "those with evicted blobs would be lost"
                } else {
                    "their evicted blobs would be copied back first"
                };
                output.confirm(&format!(
                    "the archive {} would be removed. It has {}, and {consequence}; nothing was changed",
                    archive.url,
                    count_text(archive.archived_refs, "ref")
                ));
            }
            ArchiveCommand::Remove {
                force,
                confirmation,
            } => {
                let request = RemoveArchiveRequest { force };
                let mut admin = admin.await?;
                let change = async |consent: Consent| {
                    Ok(admin.remove_archive(consent.request(request)).await?)
                };
                let updates = confirmation.confirming(change).await?;
                output.confirm(&follow(updates.into_inner()).await?);
            }
        }
        Ok(())
    }
}

/// Shows the progress of a call, and returns its last message, which is the result.
async fn follow(mut updates: Streaming<ArchiveUpdate>) -> anyhow::Result<String> {
    let mut progress = ProgressLine::default();
    let mut last = None;
    let mut total = 0;
    while let Some(update) = next(&mut updates).await? {
        if let Some(earlier) = last.replace(update) {
            total = earlier.refs_left.max(total);
            progress.show_part(&earlier.message, total - earlier.refs_left, total);
        }
    }
    Ok(last.context("the node sent no result")?.message)
}

fn status_text(archive: &ArchiveStatus) -> String {
    let time = |at| match at {
        0 => "never".to_owned(),
        at => time_text(at),
    };
    let endpoint = archive.endpoint.as_deref().unwrap_or("Amazon S3");
    let mut credentials = archive.credentials.clone();
    if let Some(profile) = &archive.profile {
        credentials += &format!(", profile {profile}");
    }
    let archived = archive.archived_refs;
    let waiting = archive.waiting_refs;
    let mut refs = format!("{archived} archived, {waiting} waiting");
    if waiting > 0 {
        refs += &format!(" for {}", duration_text(archive.waiting_seconds));
    }
    let packs = archive.packs;
    let bytes = bytes_text(archive.pack_bytes);
    let retired = archive.retired_packs;
    let grace = duration_text(archive.grace_seconds);
    let interval = duration_text(archive.backup_seconds);
    let fields = [
        ("endpoint", format!("{endpoint}, region {}", archive.region)),
        ("credentials", credentials),
        ("refs", refs),
        ("packs", format!("{packs} ({bytes}), {retired} retired")),
        (
            "backup",
            format!("{}, every {interval}", time(archive.backup_at)),
        ),
        (
            "collected",
            format!("{}, grace period {grace}", time(archive.collected_at)),
        ),
        (
            "scrubbed",
            format!(
                "{}, {} per day",
                time(archive.scrubbed_at),
                bytes_text(archive.scrub_bytes)
            ),
        ),
    ];
    let notes = [
        ("fingerprint", archive.fingerprint.clone()),
        ("not deleted", archive.undeleted.clone()),
        (
            "purges",
            archive
                .purge_remains
                .clone()
                .filter(|_| !archive.purge_pending),
        ),
    ];
    let notes = notes
        .into_iter()
        .filter_map(|(name, text)| Some((name, text?)));
    let mut text = printable(&archive.url).into_owned();
    for (name, value) in fields.into_iter().chain(notes) {
        text += &format!("\n  {name:<12} {}", printable(&value));
    }
    text.extend(archive.troubles().iter().map(|line| format!("\n- {line}")));
    text
}
