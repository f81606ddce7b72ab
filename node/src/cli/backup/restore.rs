//! `weir restore`: brings a backup into a running cluster.

use std::{path::PathBuf, process::ExitCode};

use anyhow::ensure;
use clap::Args;
use futures::stream;
use serde_json::json;
use weir_cluster::{
    ring::WEIGHT_LIMIT, state::archive::ArchiveConfig, types::printable::printable,
};
use weir_proto::cluster::{
    AddUpstreamRequest, GetAccessRequest, GetRetentionRequest, RelabelRequest, RestoreRefsResponse,
    Rules, SetArchiveRequest, SettleRequest,
};

use super::{ONLY_AT_FIRST, Source, purges};
use crate::{
    admin::{archive, upstreams},
    backup::{BackupNode, Head, Verified},
    cli::{
        NodeArgs,
        admin_client::{self, Client},
        archive::{BucketArgs, current_config},
        block_on, say,
        terminal::{ProgressLine, note, say_json},
    },
    config::check_label,
};

/// Refs that are restored by one call.
const CALL_REFS: usize = 200;

/// Number of refs that a pinned one counts as: all its blobs are looked for.
const PINNED_WEIGHT: usize = 25;

/// Restore a backup into a running cluster
///
/// Replaces the settings, and the access and retention rules if the backup has any.
/// Adds its upstreams, and its archive if the cluster has none.
/// Existing refs remain, unless the backup has a pin for them. Pins that cannot be
/// restored are listed, and the exit code is then 1.
///
/// For a new cluster, use `weir init --restore`, which enforces the access rules from
/// the start.
///
/// Examples:
///   weir restore weir-backup.json
///   zstdcat weir-backup.json.zst | weir restore -
///   weir restore s3://backups/weir --credentials /etc/weir/bucket.ini
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(in crate::cli) struct Restore {
    #[command(flatten)]
    node: NodeArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// File written by `weir backup`, - for standard input, or an archive as s3://BUCKET/PREFIX
    #[arg(value_name = "FILE|URL")]
    file: PathBuf,
    #[command(flatten)]
    bucket: BucketArgs,
}

impl Restore {
    pub(in crate::cli) fn run(self) -> anyhow::Result<ExitCode> {
        let backup = Source::parse(&self.file, &self.bucket)?.open()?;
        block_on(self.restore(&backup))?
    }

    async fn restore(&self, backup: &Verified) -> anyhow::Result<ExitCode> {
        let head = &backup.head;
        let mut admin = admin_client::connect(&self.node).await?;
        // The access rules come first, unless they might lock the caller out: one on loopback
        // without a token may always administer the node.
        let target = self.node.target()?;
        let is_local = target.token.is_none() && target.endpoint.is_loopback();
        if is_local {
            set_access(&mut admin, &head.access).await?;
        }
        let settings = head.settings.iter();
        let settings = settings.filter(|(name, _)| *name != ONLY_AT_FIRST);
        let settings = settings.map(|(name, value)| format!("{name}={value}"));
        let settings = settings.collect();
        let settled = admin.settle(SettleRequest { settings }).await;
        settled.map_err(admin_client::explain)?;
        let node_warnings = self.relabel(&mut admin, &head.nodes).await?;
        if !self.json {
            node_warnings.iter().for_each(say);
        }
        // Before the refs, whose blobs may be in the archive alone.
        restore_sources(&mut admin, head).await;
        let done = restore_refs(&mut admin, backup).await?;
        if !head.retention.is_empty() {
            let now = admin.get_retention(GetRetentionRequest {}).await;
            let revision = now.map_err(admin_client::explain)?.into_inner().revision;
            let text = head.retention.clone();
            let set = admin.set_retention(Rules { text, revision }).await;
            set.map_err(admin_client::explain)?;
        }
        if !is_local {
            set_access(&mut admin, &head.access).await?;
        }
        // A purge may have been lifted since, and it would remove refs that are newer.
        let in_force = purges(&mut admin).await?;
        let mut missing_purges = Vec::new();
        for hash in head.purges.iter().filter_map(|purge| purge.hashes.first()) {
            if !in_force.iter().any(|purge| purge.hashes.contains(hash)) {
                missing_purges.push(hash);
                note(&format!(
                    "The backup has a purge that is not active here: weir blob purge {}",
                    hash.escape_debug()
                ));
            }
        }
        let (restored, kept) = (done.restored, done.kept);
        if self.json {
            let lost = done.lost_pins.iter();
            let lost =
                lost.map(|it| json!({"instance": it.instance, "uri": it.uri, "why": it.why}));
            say_json(&json!({
                "restored": restored,
                "kept": kept,
                "lost_pins": lost.collect::<Vec<_>>(),
                "missing_purges": missing_purges,
                "node_warnings": node_warnings,
            }));
        } else {
            say(format_args!(
                "{restored} refs were restored, and {kept} already existed"
            ));
        }
        if done.lost_pins.is_empty() {
            return Ok(ExitCode::SUCCESS);
        }
        for lost in &done.lost_pins {
            note(&format!("{}: {}", printable(&lost.uri), lost.why));
        }
        note(&format!("{} pins were not restored", done.lost_pins.len()));
        Ok(ExitCode::FAILURE)
    }

    /// Gives nodes that have kept their ids the labels that they had. Returns warnings about the
    /// others.
    async fn relabel(
        &self,
        admin: &mut Client,
        nodes: &[BackupNode],
    ) -> anyhow::Result<Vec<String>> {
        let mut warnings = Vec::new();
        let (_, status) = admin_client::status(&self.node).await?;
        for BackupNode {
            name,
            id,
            zone,
            host,
            weight,
        } in nodes
        {
            let known = status.nodes.iter().find(|node| node.id == *id);
            let is_as_before = |node: &crate::status::NodeStatus| {
                (&node.zone, &node.host, node.weight) == (zone, host, *weight)
            };
            match known {
                None => warnings.push(format!(
                    "{name} in zone {zone} is absent: blobs that only it had are missing"
                )),
                Some(node) if is_as_before(node) => {}
                // An old backup may have such labels, and its refs must still come back.
                Some(_) if check_label(zone).and(check_label(host)).is_err() => warnings.push(
                    format!("{name} stays as it is: zone {zone:?} or host {host:?} is not valid"),
                ),
                Some(_) => {
                    let relabelled = admin.relabel(RelabelRequest {
                        node: id.clone(),
                        zone: Some(zone.clone()),
                        host: Some(host.clone()),
                        // An old backup may have a larger one, which counted as this.
                        weight: Some(WEIGHT_LIMIT.min(*weight)),
                    });
                    relabelled.await.map_err(admin_client::explain)?;
                }
            }
        }
        Ok(warnings)
    }
}

/// Restores the upstreams and the archive. Failures are warnings, since refs are useful without
/// them.
async fn restore_sources(admin: &mut Client, head: &Head) {
    for (name, upstream) in &head.upstreams {
        let added = admin.add_upstream(AddUpstreamRequest {
            upstream: Some(upstreams::to_message(name.clone(), upstream.clone())),
            replace: true,
            skip_check: true,
        });
        if let Err(error) = added.await.map_err(admin_client::explain) {
            note(&format!(
                "warning: the upstream {name} was not restored: {error:#}"
            ));
        }
    }
    if let Some(config) = &head.archive
        && let Err(error) = restore_archive(admin, config).await
    {
        let url = &config.bucket.url;
        note(&format!(
            "warning: the archive {url} was not restored: {error:#}"
        ));
    }
}

async fn restore_archive(admin: &mut Client, config: &ArchiveConfig) -> anyhow::Result<()> {
    if let Some(current) = current_config(admin).await? {
        let url = current.bucket.url;
        ensure!(
            current.id == config.id,
            "the cluster has another one, {url}"
        );
        return Ok(());
    }
    let set = admin.set_archive(SetArchiveRequest {
        config: Some(archive::to_message(config.clone())),
        take_over: false,
        read_only: true,
    });
    let set = set.await.map_err(admin_client::explain)?;
    note(&set.into_inner().message);
    Ok(())
}

/// Restores all refs in many short calls, each of which can be repeated.
async fn restore_refs(
    admin: &mut Client,
    backup: &Verified,
) -> anyhow::Result<RestoreRefsResponse> {
    let (mut sum, mut progress) = (RestoreRefsResponse::default(), ProgressLine::default());
    let mut rows = backup.refs()?;
    loop {
        let (mut call, mut weight) = (Vec::new(), 0);
        while weight < CALL_REFS
            && let Some(row) = rows.next().transpose()?
        {
            weight += if row.pin.is_some() { PINNED_WEIGHT } else { 1 } + row.pins.len();
            call.push(row);
        }
        if call.is_empty() {
            progress.end();
            return Ok(sum);
        }
        let done = admin.restore_refs(stream::iter(call)).await;
        let done = done.map_err(admin_client::explain)?.into_inner();
        sum.restored += done.restored;
        sum.kept += done.kept;
        sum.lost_pins.extend(done.lost_pins);
        let (so_far, count) = (sum.restored + sum.kept, backup.count);
        progress.show(&format!("{so_far} of {count} refs"));
    }
}

/// Sets the access rules. A backup without any leaves those of the cluster in force.
async fn set_access(admin: &mut Client, text: &str) -> anyhow::Result<()> {
    if !text.is_empty() {
        let now = admin.get_access(GetAccessRequest {}).await;
        let revision = now.map_err(admin_client::explain)?.into_inner().revision;
        let text = text.to_owned();
        let set = admin.set_access(Rules { text, revision }).await;
        set.map_err(admin_client::explain)?;
    }
    Ok(())
}
