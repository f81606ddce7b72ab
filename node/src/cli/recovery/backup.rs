//! `weir backup`: saves refs, settings, rules and node labels, from a running or a stopped node.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::json;
use tonic::Code;
use weir_archive::backup_format::{Head, Writer};
use weir_core::clock::unix_now;
use weir_daemon::data_dir::{DataDir, Salvaged};
use weir_metadata::{
    Pin, PinId,
    records::{Record, RecordKey, Row, RowKey},
    refs::RefCounts,
};
use weir_monitor::status::count_phrase;
use weir_proto::cluster::{GetAccessRequest, WriteBackupRequest, backups_client::BackupsClient};

use crate::cli::{
    NodeArgs, Output,
    shared::{
        backups::{STDIO_NAME, age_text},
        terminal::{ProgressLine, keep_output_private, note},
    },
};

const CANNOT_LIST_REFS: &str =
    "the node cannot list its refs; stop it, and use `weir backup --data DIR`";

/// Number of refs between two progress updates.
const PROGRESS_STEP_REFS: u64 = 1_000;

/// Save refs, settings, rules and node labels to a file
///
/// Blobs are not included. Builds can continue, but refs pushed during the backup may
/// be missing from it. The file contains token hashes, but no secrets. It also has
/// the pins, the history and the blocks, and is signed if the cluster owns an archive.
///
/// Without a quorum, it saves the node's local state and reports how stale that may be.
///
/// Examples:
///   weir backup weir-backup.json
///   weir backup - | zstd > weir-backup.json.zst
///   weir backup --data /var/lib/weir weir-backup.json
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Backup {
    #[command(flatten)]
    node: NodeArgs,
    /// Read the data directory of a stopped node instead; it is not changed
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Fail unless a majority confirms that the state is current
    #[arg(long, conflicts_with = "data")]
    require_quorum: bool,
    #[command(flatten)]
    output: Output,
    /// The new file, or - for standard output
    file: PathBuf,
}

/// Summary of a backup that has been written.
struct Saved {
    counts: RefCounts,
    is_stale: bool,
}

impl Backup {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let Saved { counts, is_stale } = if self.file == Path::new(STDIO_NAME) {
            ensure!(
                !self.output.json,
                "--json needs a file: the backup itself goes to standard output"
            );
            keep_output_private();
            let saved = self.write(&mut io::stdout().lock()).await?;
            note(&format!(
                "{} written",
                count_phrase(saved.counts.refs, "ref was", "refs were")
            ));
            saved
        } else {
            let saved = self.write_file().await?;
            let refs = saved.counts.refs;
            let file = self.file.display().to_string();
            let document = json!({
                "file": file,
                "refs": refs,
                "pinned_refs": saved.counts.pinned,
                "stale": saved.is_stale,
            });
            self.output.report(
                format_args!("{} in {file}", count_phrase(refs, "ref is", "refs are")),
                &document,
            );
            saved
        };
        if is_stale {
            note(&format!(
                "No majority has confirmed this state. It may be missing {}.",
                age_text(&counts)
            ));
        }
        Ok(())
    }

    /// Writes the backup to a `.part` file, and renames that once it is complete.
    async fn write_file(&self) -> anyhow::Result<Saved> {
        let mut part = self.file.clone().into_os_string();
        part.push(".part");
        let part = PathBuf::from(part);
        let mut file = File::create(&part).with_context(|| part.display().to_string())?;
        let saved = self.write(&mut file).await.and_then(|saved| {
            file.sync_all()?;
            fs::rename(&part, &self.file).with_context(|| self.file.display().to_string())?;
            Ok(saved)
        });
        saved.inspect_err(|_| drop(fs::remove_file(&part)))
    }

    async fn write(&self, out: &mut dyn Write) -> anyhow::Result<Saved> {
        match &self.data {
            Some(dir) => from_directory(dir, out),
            None => self.query_node(out).await,
        }
    }

    async fn query_node(&self, out: &mut dyn Write) -> anyhow::Result<Saved> {
        let mut admin = self.node.admin().await?;
        // After this read barrier the node's own state is current.
        let is_stale = match admin.get_access(GetAccessRequest {}).await {
            Ok(_) => false,
            Err(status) if status.code() == Code::Unavailable && !self.require_quorum => true,
            Err(status) => return Err(status.into()),
        };
        let status = self.node.status().await?;
        // An empty backup must not replace the last good one.
        ensure!(
            !status.nodes.is_empty(),
            "this node has not received the cluster's state yet; use another node"
        );
        let mut backups = BackupsClient::new(self.node.connect().await?);
        let request = WriteBackupRequest { stale: is_stale };
        let mut parts = backups
            .write_backup(request)
            .await
            .context(CANNOT_LIST_REFS)?
            .into_inner();
        let mut next = parts.message().await.context(CANNOT_LIST_REFS)?;
        let mut counts = RefCounts::default();
        let mut progress = ProgressLine::default();
        while let Some(part) = next {
            out.write_all(&part.data)
                .context("cannot write the backup")?;
            counts = RefCounts {
                refs: part.refs,
                pinned: part.pinned_refs,
                newest_push: part.newest_push,
            };
            show_progress(&mut progress, counts);
            next = parts.message().await?;
        }
        out.flush().context("cannot write the backup")?;
        Ok(Saved { counts, is_stale })
    }
}

fn show_progress(progress: &mut ProgressLine, RefCounts { refs, .. }: RefCounts) {
    if refs > 0 && refs.is_multiple_of(PROGRESS_STEP_REFS) {
        progress.show(&format!("{refs} refs"));
    }
}

fn from_directory(dir: &Path, out: &mut dyn Write) -> anyhow::Result<Saved> {
    let data = DataDir::open_read_only(dir)?;
    let releases = releases_in(&data)?;
    let Salvaged {
        salvage,
        scratch: _scratch,
    } = data.salvage()?;
    for damage in &salvage.damages {
        note(&format!("Damaged: {damage}"));
    }
    let head = Head {
        stale: true,
        ..Head::of(data.identity().cluster, &salvage.state, unix_now())
    };
    let key = salvage
        .state
        .archive
        .as_ref()
        .and_then(|archive| archive.signing_key().cloned());
    let mut writer = Writer::begin(BufWriter::new(out), &head)?;
    let mut progress = ProgressLine::default();
    for row in salvage.into_rows()? {
        match row? {
            (RowKey::Ref(key), Row::Ref(found)) => {
                let numbers = found.releases.numbers().clone();
                writer.add_stored((key, found), &numbers, |number| {
                    releases.get(&number).cloned()
                })?;
                show_progress(&mut progress, writer.counts());
            }
            (RowKey::Record(key), Row::Record(record)) => writer.add_record(key, record)?,
            _ => anyhow::bail!("a row of the node's state does not match its key"),
        }
    }
    let counts = writer.counts();
    writer.finish(key.as_ref(), "")?;
    Ok(Saved {
        counts,
        is_stale: true,
    })
}

/// Reads the releases of a stopped node. They need a separate pass, because the node stores them
/// after the refs and a backup has them before the refs.
fn releases_in(data: &DataDir) -> anyhow::Result<BTreeMap<u64, (PinId, Pin)>> {
    let salvaged = data.salvage()?;
    let mut releases = BTreeMap::new();
    for row in salvaged.salvage.into_rows()? {
        if let (RowKey::Record(RecordKey::Release(number)), Row::Record(Record::Release(release))) =
            row?
        {
            releases.insert(number, (release.id, release.pin));
        }
    }
    Ok(releases)
}
