//! `weir archive`: the archive in object storage.

mod bucket_args;
mod verify;

use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use tonic::Streaming;
use weir_admin::{
    sources::archive::{from_message, to_message},
    status::{ArchiveStatus, count_text},
};
use weir_archive::bucket::Location;
use weir_core::types::{
    printable::printable,
    units::{
        display::{bytes_text, duration_text, time_text},
        parse_bytes, parse_seconds,
    },
};
use weir_proto::cluster::{
    ArchiveUpdate, GetArchiveRequest, RemoveArchiveRequest, SetArchiveRequest, SyncArchiveRequest,
};
use weir_state::archive::{ArchiveConfig, ArchiveId};

pub(super) use self::bucket_args::BucketArgs;
use super::{NodeArgs, Output, admin_client::Client, errors::RpcResult, terminal::ProgressLine};

const DEFAULT_GRACE_SECONDS: u32 = 7 * 86_400;
const DEFAULT_BACKUP_SECONDS: u32 = 6 * 3_600;

/// Timeout for the next message of a stream. A node sends one at least every 10 s.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);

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
pub(super) struct Archive {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    command: ArchiveCommand,
}

#[derive(Subcommand)]
enum ArchiveCommand {
    Set(Box<Set>),
    /// Show the archive's options, what it holds, and any problems
    #[command(alias = "show")]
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
        removal: super::removal::Immediate,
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
pub(super) struct Set {
    /// The bucket and a prefix that nothing else uses, as s3://BUCKET/PREFIX
    url: String,
    /// How long unused packs and older backups stay in the bucket. By default, 7d
    #[arg(long, value_name = "DURATION", value_parser = |text: &str| at_least(1, text))]
    grace: Option<u32>,
    /// Longest time between two backups, at least 1min. By default, 6h
    #[arg(long, value_name = "DURATION", value_parser = |text: &str| at_least(60, text))]
    backup_every: Option<u32>,
    /// Bytes that the background check of the packs reads per day, or 0 for none. By default, 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    scrub: Option<u64>,
    /// Give up archived refs that only the bucket's later backups have. `weir restore --release`
    /// brings them back during the grace period
    #[arg(long, conflicts_with = "read_only")]
    discard_later_history: bool,
    /// Write to an archive that belongs to another cluster. Only if that cluster no longer exists
    #[arg(long)]
    take_over: bool,
    /// If the archive belongs to another cluster or has later history, only read from it
    #[arg(long, conflicts_with = "take_over")]
    read_only: bool,
    /// Sign backups with a new key, for example after a node's volume has leaked. This changes the
    /// fingerprint
    #[arg(long, conflicts_with = "read_only")]
    new_key: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

impl Archive {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let (admin, output) = (self.node.admin(), self.output);
        match self.command {
            ArchiveCommand::Set(set) => {
                if set.new_key {
                    // An older node would ignore the flag.
                    let archive = self.node.status().await?.archive;
                    anyhow::ensure!(
                        archive.is_some_and(|it| it.fingerprint.is_some()),
                        "--new-key: there is no key to replace; a key needs an archive, and `weir \
                         finalize` after an upgrade"
                    );
                }
                output.confirm(&set.run(admin.await?).await?);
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
            ArchiveCommand::Remove { force, removal } if removal.dry_run => {
                let archive = self.node.status().await?.archive;
                let archive =
                    archive.ok_or_else(|| anyhow::anyhow!("the cluster has no archive"))?;
                let consequence = match force {
                    true => "those with evicted blobs would be lost",
                    false => "their evicted blobs would be copied back first",
                };
                output.confirm(&format!(
                    "the archive {} would be removed. It has {}, and {consequence}; nothing was changed",
                    archive.url,
                    count_text(archive.archived_refs, "ref")
                ));
            }
            ArchiveCommand::Remove { force, .. } => {
                let request = RemoveArchiveRequest { force };
                let updates = admin.await?.remove_archive(request).await?;
                output.confirm(&follow(updates.into_inner()).await?);
            }
        }
        Ok(())
    }
}

impl Set {
    /// Builds the archive configuration. Omitted options take their values from `current`, or else
    /// their defaults.
    pub(super) fn config(&self, current: Option<&ArchiveConfig>) -> anyhow::Result<ArchiveConfig> {
        let grace = self.grace.or(current.map(|it| it.grace_seconds));
        let interval = self.backup_every.or(current.map(|it| it.backup_seconds));
        Ok(ArchiveConfig {
            // The node reads the real id from the bucket.
            id: ArchiveId(0),
            bucket: self
                .bucket
                .config(&self.url, current.map(|it| &it.bucket))?,
            grace_seconds: grace.unwrap_or(DEFAULT_GRACE_SECONDS),
            backup_seconds: interval.unwrap_or(DEFAULT_BACKUP_SECONDS),
            scrub_bytes: self.scrub.or(current.and_then(|it| it.scrub_bytes)),
        })
    }

    async fn run(self, mut admin: Client) -> anyhow::Result<String> {
        let location = Location::parse(&self.url)?;
        let is_same = |url: &str| Location::parse(url).is_ok_and(|it| it == location);
        let current = current_config(&mut admin).await?;
        let current = current.as_ref().filter(|it| is_same(&it.bucket.url));
        let set = admin.set_archive(SetArchiveRequest {
            config: Some(to_message(self.config(current)?)),
            take_over: self.take_over,
            read_only: self.read_only,
            discard_later_history: self.discard_later_history,
            new_key: self.new_key,
        });
        Ok(set.await?.into_inner().message)
    }
}

/// Returns the configuration of the cluster's archive, or `None` if there is no archive or the
/// node's release does not support one.
pub(super) async fn current_config(admin: &mut Client) -> anyhow::Result<Option<ArchiveConfig>> {
    let response = admin.get_archive(GetArchiveRequest {}).await;
    let archive = response.if_implemented()?.map(|it| it.into_inner());
    Ok(archive.and_then(|it| it.config).map(from_message))
}

fn at_least(min: u32, text: &str) -> Result<u32, String> {
    match parse_seconds(text).map_err(|error| error.to_string())? {
        seconds if seconds >= min => Ok(seconds),
        _ => Err(format!("expected at least {}", duration_text(min.into()))),
    }
}

/// Shows the progress of a call, and returns its last message, which is the result.
async fn follow(mut updates: Streaming<ArchiveUpdate>) -> anyhow::Result<String> {
    let (mut progress, mut last) = (ProgressLine::default(), None);
    while let Some(update) = next(&mut updates).await? {
        if let Some(earlier) = last.replace(update.message) {
            progress.show(&earlier);
        }
    }
    last.context("the node sent no result")
}

/// Receives the next message of a call that may run for hours. Fails if the node stops sending.
pub(super) async fn next<T>(stream: &mut Streaming<T>) -> anyhow::Result<Option<T>> {
    let message = tokio::time::timeout(SILENCE_TIMEOUT, stream.message()).await;
    Ok(message.ok().context("the node has stopped responding")??)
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
    let (archived, waiting) = (archive.archived_refs, archive.waiting_refs);
    let mut refs = format!("{archived} archived, {waiting} waiting");
    if waiting > 0 {
        refs += &format!(" for {}", duration_text(archive.waiting_seconds));
    }
    let (packs, bytes) = (archive.packs, bytes_text(archive.pack_bytes));
    let (retired, grace) = (archive.retired_packs, duration_text(archive.grace_seconds));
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
