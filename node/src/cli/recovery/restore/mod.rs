//! `weir restore`: restores a backup into a running cluster.

mod records;
mod release;
mod report;

use std::path::PathBuf;

use anyhow::ensure;
use clap::{Args, builder::NonEmptyStringValueParser};
use futures::stream;
use weir_admin::{
    guard::Consent,
    sources::{archive, upstreams},
};
use weir_archive::backup_format::{BackupNode, Head, SavedRef};
use weir_auth::access::AccessChanges;
use weir_metadata::{
    RefFlags,
    archive::{ArchiveConfig, signing::Fingerprint},
    client_tokens::TokenEdit,
    membership::labels::check_label,
    ring::WEIGHT_LIMIT,
};
use weir_monitor::status::count_text;
use weir_proto::cluster::{
    AddUpstreamRequest, GetRetentionRequest, ListPurgesRequest, Pin, RefRow, RelabelRequest, Rules,
    SavedValue, SetArchiveRequest, SettleRequest,
};

use self::{
    records::{Records, saved_value},
    release::Release,
    report::{Report, warn_of_access_changes},
};
use crate::cli::{
    NodeArgs, Output, say,
    shared::{
        access_rules::Current,
        admin_client::Client,
        archive_args::current_config,
        backups::{
            source::{Opened, Source},
            unknown_history,
        },
        bucket_args::BucketArgs,
        confirmation::Confirmation,
        errors::{explain, explain_status},
        settings::INITIAL_NODES_SETTING,
        terminal::{ProgressLine, note},
    },
};

/// Maximum number of unpinned refs in one restore call.
const MAX_REFS_PER_CALL: usize = 200;

/// Number of refs that a pinned ref counts as in a call, because the node checks all its blobs.
const PINNED_WEIGHT: usize = 25;

/// Restore a backup into a running cluster
///
/// Brings back refs and pins, and the backup's archive if the cluster has none.
/// Existing refs remain, unless the backup has a pin for them. Pinned refs that cannot
/// be restored or pulled are listed, and the exit code is then 1.
///
/// A successful build replaces an unpinned failure, but never the reverse. The blocks of
/// `weir revert` are restored, and blocked values are left out.
///
/// Names the purges of the backup that are not in force.
///
/// For a new cluster, use `weir init --restore`, which enforces the access rules from
/// the start.
///
/// Examples:
///   weir restore weir-backup.json
///   zstdcat weir-backup.json.zst | weir restore -
///   weir restore s3://backups/weir --credentials /etc/weir/bucket.ini --fingerprint "$FINGERPRINT"
///   weir restore s3://backups/weir --credentials /etc/weir/bucket.ini --release 4.2
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Restore {
    #[command(flatten)]
    output: Output,
    /// Restore only the refs with a pin of this name, or the archived ref with this URI
    ///
    /// Searches every backup in an archive, and prefers a successful build to a newer failure.
    /// The refs get that pin alone.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    release: Option<String>,
    /// Also replace the settings, rules and tokens with those of the backup, and add its upstreams
    ///
    /// This undoes later revocations, and therefore needs confirmation.
    #[arg(long, conflicts_with = "release")]
    configuration: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    /// Accept only backups that the key with this fingerprint has signed or vouches for
    ///
    /// `weir archive set` prints it. Without it, backups in the cluster's own archive are
    /// checked against the cluster's keys.
    #[arg(long, value_name = "HEX")]
    fingerprint: Option<Fingerprint>,
    /// Accept a backup from a bucket without knowing which cluster has written it
    #[arg(long)]
    unverified: bool,
    /// File written by `weir backup`, - for standard input, or an archive as s3://BUCKET/PREFIX
    #[arg(value_name = "FILE|URL")]
    file: PathBuf,
    #[command(flatten)]
    bucket: BucketArgs,
    #[command(flatten)]
    node: NodeArgs,
}

impl Restore {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let mut source = Source::parse(&self.file, &self.bucket, self.fingerprint.clone())?;
        source.may_be_unverified = self.unverified;
        if self.fingerprint.is_none() && source.is_bucket() {
            self.use_keys_of_cluster(&mut source).await?;
        }
        let report = match &self.release {
            None => {
                let opened = source.open().await?;
                if self.configuration {
                    self.confirm_configuration(&opened.backup.summary.head)
                        .await?;
                }
                if self.confirmation.dry_run {
                    self.preview(&count_text(opened.backup.summary.count, "ref"));
                    return Ok(());
                }
                self.restore(&opened).await?
            }
            Some(name) => {
                let (release, newest) = Release::find(&source, name).await?;
                if self.confirmation.dry_run {
                    self.preview(&format!("the release {name:?}"));
                    return Ok(());
                }
                self.restore_release(release, &newest).await?
            }
        };
        report.print(self.output)
    }

    fn preview(&self, what: &str) {
        let configuration = if self.configuration {
            " and the configuration"
        } else {
            ""
        };
        self.output.confirm(&format!(
            "{what}{configuration} would be restored; nothing was changed"
        ));
    }

    /// Shows which tokens and permissions the backup brings back, and asks before anything changes.
    async fn confirm_configuration(&self, head: &Head) -> anyhow::Result<()> {
        let current = Current::read(&mut self.node.admin().await?, "").await?;
        if let Some((_, changes)) = access_changes(&current, head)? {
            warn_of_access_changes(&changes);
        }
        if self.confirmation.dry_run {
            return Ok(());
        }
        self.confirmation.ask(
            "this change needs confirmation: the settings, rules and tokens of the backup replace \
             those of the cluster",
        )
    }

    /// If the source is the cluster's own archive, makes it verify backups against the cluster's
    /// keys.
    async fn use_keys_of_cluster(&self, source: &mut Source<'_>) -> anyhow::Result<()> {
        let mut admin = self.node.admin().await?;
        if let Some(archive) = current_config(&mut admin).await?
            && source.is_archive(&archive).await
        {
            source.authenticator = Records::connect(&self.node, true).await?.authenticator;
        }
        Ok(())
    }

    async fn restore(&self, opened: &Opened) -> anyhow::Result<Report> {
        let backup = &opened.backup;
        let head = &opened.backup.summary.head;
        let mut admin = self.node.admin().await?;
        let mut report = self.begin_report(&mut admin, opened).await?;
        let mut records = Records::connect(&self.node, false).await?;
        // The access rules are restored first, unless they might lock the caller out. A caller on
        // loopback without a token may always administer the node.
        let target = self.node.target()?;
        let is_local = target.token.is_none() && target.endpoint.is_loopback();
        if self.configuration {
            if is_local {
                report.access = set_access(&mut admin, head).await?;
            }
            report.node_warnings = self.restore_settings(&mut admin, head).await?;
        }
        // The archive is restored before the refs, whose blobs may be only there.
        restore_archive(&mut admin, head).await;
        report.restored_blocks = records.restore_blocks(backup).await?;
        // The release that lasts longest protects a ref until the others are added in batches.
        let to_row = |saved: SavedRef| {
            let releases = backup.summary.releases.at(&saved.releases);
            saved.row_with(releases.max_by_key(|(_, pin)| pin.end()))
        };
        let rows = backup.refs()?.map(|result| result.map(to_row));
        let count = backup.summary.count;
        self.restore_refs(&mut admin, &mut records, rows, count, &mut report)
            .await?;
        records.restore_releases(backup).await?;
        if self.configuration && !head.retention.is_empty() {
            let response = admin.get_retention(GetRetentionRequest {}).await?;
            let revision = response.into_inner().revision;
            let text = head.retention.clone();
            admin
                .set_retention(Consent::Confirmed.request(Rules { text, revision }))
                .await?;
        }
        if self.configuration && !is_local {
            report.access = set_access(&mut admin, head).await?;
        }
        Ok(report)
    }

    /// Restores the settings, the labels of the nodes and the upstreams. Returns warnings about
    /// nodes.
    async fn restore_settings(
        &self,
        admin: &mut Client,
        head: &Head,
    ) -> anyhow::Result<Vec<String>> {
        let settings = head.current_settings();
        let settings = settings.filter(|(name, _)| *name != INITIAL_NODES_SETTING);
        let settings = settings.map(|(name, value)| format!("{name}={value}"));
        let settings = settings.collect();
        admin
            .settle(Consent::Confirmed.request(SettleRequest {
                settings,
                serve_alone: false,
            }))
            .await?;
        let warnings = self.relabel(admin, &head.nodes).await?;
        if !self.output.json {
            warnings.iter().for_each(say);
        }
        restore_upstreams(admin, head).await;
        Ok(warnings)
    }

    async fn restore_release(
        &self,
        mut release: Release,
        newest: &Opened,
    ) -> anyhow::Result<Report> {
        let mut admin = self.node.admin().await?;
        let mut report = self.begin_report(&mut admin, newest).await?;
        let mut records = Records::connect(&self.node, false).await?;
        if release.is_archived() {
            restore_archive(&mut admin, &newest.backup.summary.head).await;
        }
        // The cluster that wrote the backup knows better which blocks have been lifted.
        if report.unknown_history.is_some() {
            release.exclude_blocks_of(&newest.backup)?;
        }
        let rows = release.choose(&mut records, &mut report).await?;
        let now = self.node.cluster_time().await?;
        let pins = rows.iter().filter_map(|row| row.pin.as_ref());
        report.ended_pins = pins.filter(|pin| (1..=now).contains(&pin.until)).count() as u64;
        let count = rows.len() as u64;
        let rows = rows.into_iter().map(Ok);
        self.restore_refs(&mut admin, &mut records, rows, count, &mut report)
            .await?;
        Ok(report)
    }

    /// Starts the report, with the purges of the backup that are not active in the cluster. They
    /// are not reapplied: a purge may have been lifted since, and it would remove newer refs.
    async fn begin_report(&self, admin: &mut Client, opened: &Opened) -> anyhow::Result<Report> {
        let head = &opened.backup.summary.head;
        let status = self.node.status().await?;
        let in_force = admin
            .list_purges(ListPurgesRequest {})
            .await?
            .into_inner()
            .purges;
        let hashes = head.purges.iter().filter_map(|purge| purge.hashes.first());
        let missing =
            hashes.filter(|hash| !in_force.iter().any(|purge| purge.hashes.contains(hash)));
        Ok(Report {
            missing_purges: missing.cloned().collect(),
            unknown_history: (status.cluster != head.cluster).then(|| unknown_history(head)),
            authenticated: opened.is_authentic,
            missing_backups: opened.missing.clone(),
            ..Report::default()
        })
    }

    /// Restores `count` refs in many short calls, each of which can be repeated.
    async fn restore_refs(
        &self,
        admin: &mut Client,
        records: &mut Records,
        mut rows: impl Iterator<Item = anyhow::Result<RefRow>>,
        count: u64,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let now = self.node.cluster_time().await?;
        let archive = current_config(admin).await?.map(|config| config.id.0);
        let is_checked = |row: &RefRow| {
            let holds = |pin: &Pin| pin.until == 0 || pin.until > now;
            row.pin.as_ref().is_some_and(holds) || archive == Some(row.archive)
        };
        let mut progress = ProgressLine::default();
        loop {
            let mut call = Vec::new();
            let mut weight = 0;
            while weight < MAX_REFS_PER_CALL
                && let Some(row) = rows.next().transpose()?
            {
                weight += if row.pin.is_some() { PINNED_WEIGHT } else { 1 } + row.pins.len();
                call.push(row);
            }
            if call.is_empty() {
                progress.end();
                return Ok(());
            }
            report.blocked_refs += remove_blocked(records, &mut call).await?;
            report.unchecked_refs += call.iter().filter(|row| !is_checked(row)).count() as u64;
            report.add(admin.restore_refs(stream::iter(call)).await?.into_inner());
            let so_far = report.restored + report.kept;
            progress.show_part(&format!("{so_far} of {count} refs"), so_far, count);
        }
    }

    /// Restores the labels of the nodes that have kept their ids. Returns warnings about the other
    /// nodes.
    async fn relabel(
        &self,
        admin: &mut Client,
        nodes: &[BackupNode],
    ) -> anyhow::Result<Vec<String>> {
        let mut warnings = Vec::new();
        let status = self.node.status().await?;
        for BackupNode {
            name,
            id,
            zone,
            host,
            weight,
        } in nodes
        {
            let known = status.nodes.iter().find(|node| node.id == *id);
            let is_as_before = |node: &weir_monitor::status::NodeStatus| {
                (&node.zone, &node.host, node.weight) == (zone, host, *weight)
            };
            match known {
                None => warnings.push(format!(
                    "{name} in zone {zone} is absent: blobs that only it had are missing"
                )),
                Some(node) if is_as_before(node) => {}
                // An old backup may have invalid labels, and its refs must still be restored.
                Some(_) if check_label(zone).and(check_label(host)).is_err() => warnings.push(
                    format!("{name} stays as it is: zone {zone:?} or host {host:?} is not valid"),
                ),
                Some(_) => {
                    let relabelled = admin.relabel(RelabelRequest {
                        node: id.clone(),
                        zone: Some(zone.clone()),
                        host: Some(host.clone()),
                        // An old backup may have a larger weight, which counted as the limit.
                        weight: Some(WEIGHT_LIMIT.min(*weight)),
                    });
                    relabelled.await?;
                }
            }
        }
        Ok(warnings)
    }
}

/// Removes the unpinned rows whose values are blocked, and returns their number. The node would
/// leave them out too, but its response counts them as refs that exist.
async fn remove_blocked(records: &mut Records, rows: &mut Vec<RefRow>) -> anyhow::Result<u64> {
    let without_reading = |row| SavedValue {
        flags: RefFlags::INSPECTED.bits(),
        ..saved_value(row)
    };
    let values: Vec<_> = rows.iter().map(without_reading).collect();
    let mut inspected = records.inspect(&values).await?.into_iter();
    rows.retain(|row| !inspected.next().is_some_and(|value| value.blocked) || row.pin.is_some());
    Ok((values.len() - rows.len()) as u64)
}

/// Restores the upstreams. Failures are only warnings, because refs are useful without upstreams.
async fn restore_upstreams(admin: &mut Client, head: &Head) {
    for (name, upstream) in &head.upstreams {
        let added = admin.add_upstream(Consent::Confirmed.request(AddUpstreamRequest {
            upstream: Some(upstreams::to_message(name.clone(), upstream.clone())),
            replace: true,
            skip_check: true,
        }));
        if let Err(status) = added.await {
            let reason = explain_status(&status);
            note(&format!(
                "warning: the upstream {name} was not restored: {reason}"
            ));
        }
    }
}

/// Restores the archive configuration. A failure is only a warning, because the pinned refs that
/// need the archive are then reported as lost.
async fn restore_archive(admin: &mut Client, head: &Head) {
    if let Some(config) = &head.archive
        && let Err(error) = set_archive(admin, config).await
    {
        let url = &config.bucket.url;
        let reason = explain(&error);
        note(&format!(
            "warning: the archive {url} was not restored: {reason}"
        ));
    }
}

async fn set_archive(admin: &mut Client, config: &ArchiveConfig) -> anyhow::Result<()> {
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
        discard_later_history: false,
        new_key: false,
    });
    note(&set.await?.into_inner().message);
    Ok(())
}

/// Sets the access rules and the operators' tokens.
async fn set_access(admin: &mut Client, head: &Head) -> anyhow::Result<AccessChanges> {
    let current = Current::read(admin, "").await?;
    let Some((edit, changes)) = access_changes(&current, head)? else {
        return Ok(AccessChanges::default());
    };
    current
        .replace(admin, head.access.clone(), &edit, Consent::Confirmed)
        .await?;
    Ok(changes)
}

/// Returns the edit that leads to the tokens of a backup, and the effects of it and of the backup's
/// rules. Returns `None` if the backup has no rules, since those of the cluster then stay in force.
fn access_changes(
    current: &Current,
    head: &Head,
) -> anyhow::Result<Option<(TokenEdit, AccessChanges)>> {
    if head.access.is_empty() && (head.tokens.is_empty() || !current.rules.text.is_empty()) {
        return Ok(None);
    }
    let mut old = current.tokens.of_operators();
    let mut add = head.tokens.clone();
    add.retain(|name, token| old.get(name) != Some(token));
    old.retain(|name, token| head.tokens.get(name) != Some(token));
    let edit = TokenEdit {
        remove: old.into_keys().collect(),
        add,
    };
    let tokens = current.tokens.edited(&edit).map_err(anyhow::Error::msg)?;
    let changes = AccessChanges::with_tokens(
        (&current.rules.text, &current.tokens),
        (&head.access, &tokens),
    )
    .unwrap_or_else(|error| {
        note(&format!(
            "warning: this weir cannot read the access rules, so it cannot know which \
             revocations are undone: {error}"
        ));
        AccessChanges::default()
    });
    Ok(Some((edit, changes)))
}
