//! `weir backup` and `weir restore`: refs, settings, rules and labels of nodes, in one file.
//!
//! The file has a JSON document a line: [`Head`], a [`BackupRef`] for each ref, [`End`]. Its
//! version is raised when an older program could read it wrongly.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufRead, BufReader, BufWriter, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, bail, ensure};
use clap::Args;
use futures::stream;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sha2::{Digest, Sha256};
use weir_cluster::ring::WEIGHT_LIMIT;
use weir_proto::cluster::{
    GetAccessRequest, GetRetentionRequest, Pin, RefFilter, RefRow, RelabelRequest, Rules,
    SettleRequest,
};

use super::{NodeArgs, admin_client, block_on, say, terminal::ProgressLine};
use crate::config::check_label;

const VERSION: u32 = 1;

/// Refs between two lines of progress.
const STEP: u64 = 1_000;

/// Refs that are restored by one call.
const CALL_REFS: usize = 200;

/// Without effect after the beginning of a cluster.
const ONLY_AT_FIRST: &str = "initial_nodes";

/// Save refs, settings, rules and labels of nodes to a file
///
/// Not the blobs: they are on the volumes of the nodes. Builds go on meanwhile; what is pushed
/// after the beginning may be missing. The file has hashes of tokens, and no secret.
///
/// Example: weir backup weir-backup.json
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Backup {
    #[command(flatten)]
    node: NodeArgs,
    /// The new file
    file: PathBuf,
}

/// Bring the content of a backup into a running cluster
///
/// For a new cluster, after the old one has lost more than half of its nodes, or all. To keep
/// the blobs of its volumes, create the nodes with --keep-blobs first. Settings are replaced,
/// and rules of either kind if the backup has any; refs that exist are not replaced.
///
/// Examples:
///   weir init --keep-blobs --config /etc/weir/weir.toml
///   weir restore weir-backup.json
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Restore {
    #[command(flatten)]
    node: NodeArgs,
    /// The file that `weir backup` has written
    file: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct Head {
    weir_backup: u32,
    cluster: String,
    settings: BTreeMap<String, String>,
    /// The access rules.
    access: String,
    /// The retention rules.
    #[serde(default)]
    retention: String,
    nodes: Vec<BackupNode>,
}

#[derive(Serialize, Deserialize)]
struct BackupNode {
    name: String,
    id: String,
    zone: String,
    host: String,
    weight: u32,
}

/// A ref, with the fields of [`RefRow`].
#[derive(Serialize, Deserialize)]
pub(super) struct BackupRef {
    pub(super) kind: String,
    pub(super) instance: String,
    pub(super) uri: String,
    pub(super) qualifiers: Vec<String>,
    pub(super) blob: String,
    pub(super) manifest: String,
    index_only: bool,
    pub(super) expire_at: u64,
    pushed_at: u64,
    pushed_by: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pin: Option<BackupPin>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    without: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct BackupPin {
    until: u64,
    note: String,
}

#[derive(Serialize, Deserialize)]
struct End {
    refs: u64,
    /// SHA-256 of all lines before this one.
    sha256: String,
}

/// Writes lines, and the sum of them.
struct Lines<W> {
    out: W,
    sum: Sha256,
}

impl<W: Write> Lines<W> {
    fn put(&mut self, line: &impl Serialize) -> anyhow::Result<()> {
        let mut text = serde_json::to_vec(line)?;
        text.push(b'\n');
        self.sum.update(&text);
        Ok(self.out.write_all(&text)?)
    }
}

impl Backup {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        // Under another name until it is whole.
        let mut part = self.file.clone().into_os_string();
        part.push(".part");
        let part = PathBuf::from(part);
        let file = File::create(&part).with_context(|| part.display().to_string())?;
        let refs = block_on(self.write(&file))??;
        file.sync_all()?;
        std::fs::rename(&part, &self.file)?;
        say(format_args!("{refs} refs are in {}", self.file.display()));
        Ok(ExitCode::SUCCESS)
    }

    async fn write(&self, file: &File) -> anyhow::Result<u64> {
        let (_, status) = admin_client::status(&self.node).await?;
        let mut admin = admin_client::connect(&self.node).await?;
        let rules = admin.get_access(GetAccessRequest {}).await;
        let rules = rules.map_err(admin_client::explain)?.into_inner();
        let retention = admin.get_retention(GetRetentionRequest {}).await;
        let retention = retention.map_err(admin_client::explain)?.into_inner();
        let settings = status.settings.into_iter();
        let nodes = status.nodes.into_iter().map(|node| BackupNode {
            name: node.name,
            id: node.id,
            zone: node.zone,
            host: node.host,
            weight: node.weight,
        });
        let mut lines = Lines {
            out: BufWriter::new(file),
            sum: Sha256::new(),
        };
        lines.put(&Head {
            weir_backup: VERSION,
            cluster: status.cluster,
            settings: settings.map(|one| (one.name, one.value)).collect(),
            access: rules.text,
            retention: retention.text,
            nodes: nodes.collect(),
        })?;
        let rows = admin.list_refs(RefFilter::default()).await;
        let mut rows = rows.map_err(admin_client::explain)?.into_inner();
        let (mut refs, mut progress) = (0, ProgressLine::default());
        while let Some(row) = rows.message().await.map_err(admin_client::explain)? {
            lines.put(&BackupRef::from(row))?;
            refs += 1;
            if refs % STEP == 0 {
                progress.show(&format!("{refs} refs"));
            }
        }
        progress.end();
        let sha256 = hex(lines.sum.clone());
        lines.put(&End { refs, sha256 })?;
        lines.out.flush()?;
        Ok(refs)
    }
}

impl Restore {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        // As a whole first: nothing is restored of a damaged file.
        let refs = verify(&self.file).with_context(|| self.file.display().to_string())?;
        block_on(self.restore(refs))??;
        Ok(ExitCode::SUCCESS)
    }

    async fn restore(&self, count: u64) -> anyhow::Result<()> {
        let mut lines = BufReader::new(File::open(&self.file)?).lines();
        let head: Head = parse(&lines.next().context("it is empty")??)?;
        let mut admin = admin_client::connect(&self.node).await?;

        let settings = head.settings.into_iter();
        let settings = settings.filter(|(name, _)| name != ONLY_AT_FIRST);
        let settings = settings.map(|(name, value)| format!("{name}={value}"));
        let settings = settings.collect();
        let settled = admin.settle(SettleRequest { settings }).await;
        settled.map_err(admin_client::explain)?;
        let (_, status) = admin_client::status(&self.node).await?;
        for BackupNode {
            name,
            id,
            zone,
            host,
            weight,
        } in head.nodes
        {
            let known = status.nodes.iter().find(|node| node.id == id);
            let is_as_before = |node: &crate::status::NodeStatus| {
                (&node.zone, &node.host, node.weight) == (&zone, &host, weight)
            };
            match known {
                None => say(format_args!(
                    "{name} in zone {zone} is not there: the blobs that it had alone are missing"
                )),
                Some(node) if is_as_before(node) => {}
                // An old backup may have such labels, and its refs must still come back.
                Some(_) if check_label(&zone).and(check_label(&host)).is_err() => {
                    say(format_args!(
                        "{name} stays as it is: zone {zone:?} or host {host:?} is not valid"
                    ))
                }
                Some(_) => {
                    let relabelled = admin.relabel(RelabelRequest {
                        node: id,
                        zone: Some(zone),
                        host: Some(host),
                        // An old backup may have a larger one, which counted as this.
                        weight: Some(weight.min(WEIGHT_LIMIT)),
                    });
                    relabelled.await.map_err(admin_client::explain)?;
                }
            }
        }

        // In many short calls, of which each may be tried again.
        let mut progress = ProgressLine::default();
        let (mut restored, mut kept) = (0, 0);
        let rows = lines.take(usize::try_from(count)?);
        let mut rows = rows.map(|line| Ok(RefRow::from(parse::<BackupRef>(&line?)?)));
        loop {
            let call: anyhow::Result<Vec<RefRow>> = rows.by_ref().take(CALL_REFS).collect();
            let call = call?;
            if call.is_empty() {
                break;
            }
            let answer = admin.restore_refs(stream::iter(call)).await;
            let answer = answer.map_err(admin_client::explain)?.into_inner();
            restored += answer.restored;
            kept += answer.kept;
            progress.show(&format!("{} of {count} refs", restored + kept));
        }
        progress.end();

        if !head.retention.is_empty() {
            let now = admin.get_retention(GetRetentionRequest {}).await;
            let revision = now.map_err(admin_client::explain)?.into_inner().revision;
            let text = head.retention;
            let set = admin.set_retention(Rules { text, revision }).await;
            set.map_err(admin_client::explain)?;
        }
        // Last, since the caller may be one who is allowed nothing by these. A backup without
        // rules opens no door.
        if !head.access.is_empty() {
            let now = admin.get_access(GetAccessRequest {}).await;
            let revision = now.map_err(admin_client::explain)?.into_inner().revision;
            let text = head.access;
            let set = admin.set_access(Rules { text, revision }).await;
            set.map_err(admin_client::explain)?;
        }
        say(format_args!(
            "{restored} refs were restored, and {kept} were there"
        ));
        Ok(())
    }
}

/// Checks a whole file; returns its number of refs.
fn verify(file: &Path) -> anyhow::Result<u64> {
    let mut lines = BufReader::new(File::open(file)?).lines();
    let head = lines.next().context("it is empty")??;
    let head_sum = Sha256::new().chain_update(&head).chain_update("\n");
    #[derive(Deserialize)]
    struct AnyVersion {
        weir_backup: u32,
    }
    let AnyVersion { weir_backup } = parse(&head).context("it is no backup")?;
    ensure!(
        weir_backup == VERSION,
        "it has version {weir_backup}, and this weir reads version {VERSION}"
    );
    let (mut sum, mut refs) = (head_sum, 0);
    for line in lines {
        let line = line?;
        if let Ok(end) = parse::<End>(&line) {
            ensure!(end.refs == refs && end.sha256 == hex(sum), "it is damaged");
            return Ok(refs);
        }
        parse::<BackupRef>(&line).with_context(|| format!("ref {refs}"))?;
        sum.update(&line);
        sum.update("\n");
        refs += 1;
    }
    bail!("its end is missing")
}

fn parse<T: DeserializeOwned>(line: &str) -> anyhow::Result<T> {
    Ok(serde_json::from_str(line)?)
}

fn hex(sum: Sha256) -> String {
    let sum: [u8; 32] = sum.finalize().into();
    sum.map(|byte| format!("{byte:02x}")).concat()
}

impl From<RefRow> for BackupRef {
    fn from(row: RefRow) -> Self {
        Self {
            kind: row.kind,
            instance: row.instance,
            uri: row.uri,
            qualifiers: row.qualifiers,
            blob: row.blob,
            manifest: row.manifest,
            index_only: row.index_only,
            expire_at: row.expire_at,
            pushed_at: row.pushed_at,
            pushed_by: row.pushed_by,
            pin: row.pin.map(|Pin { until, note }| BackupPin { until, note }),
            without: row.without,
        }
    }
}

impl From<BackupRef> for RefRow {
    fn from(row: BackupRef) -> Self {
        Self {
            kind: row.kind,
            instance: row.instance,
            uri: row.uri,
            qualifiers: row.qualifiers,
            blob: row.blob,
            manifest: row.manifest,
            index_only: row.index_only,
            expire_at: row.expire_at,
            pushed_at: row.pushed_at,
            pushed_by: row.pushed_by,
            pin: row.pin.map(|BackupPin { until, note }| Pin { until, note }),
            without: row.without,
            ..Self::default()
        }
    }
}
