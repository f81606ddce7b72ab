//! `weir backup`: refs, settings, rules and labels of nodes, from a running or a stopped node.

mod founding;
mod release;
mod report;
mod restore;
mod source;

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::json;
use tonic::Code;
use weir_admin::sources::upstreams;
use weir_archive::backup_format::{BackupNode, BackupPurge, Head, VERSION, Writer};
use weir_core::{
    clock::unix_now,
    types::units::display::{duration_text, time_text},
};
use weir_proto::cluster::{
    DiagnosticsRequest, GetAccessRequest, ListPurgesRequest, ListUpstreamsRequest, RefFilter,
    RefRow,
};
use weir_state::{
    refs::{RefCounts, rows::row as row_of_ref},
    upstreams::Upstreams,
};

pub(super) use self::{founding::Restorable, restore::Restore, source::Source};
use super::{
    NodeArgs, admin_client,
    archive::current_config,
    block_on, say,
    terminal::{ProgressLine, note, say_json},
};
use crate::data_dir::{DataDir, Salvaged};
pub(super) use weir_archive::backup_format::BackupRef;

/// The setting that has no effect after the beginning of a cluster.
const ONLY_AT_FIRST: &str = "initial_nodes";

/// The name of standard input and standard output.
const STANDARD: &str = "-";

/// Refs between two lines of progress.
const STEP: u64 = 1_000;

/// Save refs, settings, rules and node labels to a file
///
/// Blobs are not included. Builds can continue, but refs pushed during the backup may
/// be missing from it. The file contains token hashes, but no secrets.
///
/// Without a quorum, it saves the node's local state and reports how stale that may be.
///
/// Examples:
///   weir backup weir-backup.json
///   weir backup - | zstd > weir-backup.json.zst
///   weir backup --data /var/lib/weir weir-backup.json
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Backup {
    #[command(flatten)]
    node: NodeArgs,
    /// Read the data directory of a stopped node instead; it is not changed
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Fail unless a majority confirms that the state is current
    #[arg(long, conflicts_with = "data")]
    require_quorum: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// The new file, or - for standard output
    file: PathBuf,
}

/// What a backup has.
struct Saved {
    counts: RefCounts,
    is_stale: bool,
}

impl Backup {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let Saved { counts, is_stale } = if self.file == Path::new(STANDARD) {
            ensure!(
                !self.json,
                "--json needs a file: the backup itself goes to standard output"
            );
            let saved = self.write(&mut io::stdout().lock())?;
            note(&format!("{} refs were written", saved.counts.refs));
            saved
        } else {
            let saved = self.write_file()?;
            let (refs, file) = (saved.counts.refs, self.file.display().to_string());
            match self.json {
                true => say_json(&json!({
                    "file": file,
                    "refs": refs,
                    "pinned_refs": saved.counts.pinned,
                    "stale": saved.is_stale,
                })),
                false => say(format_args!("{refs} refs are in {file}")),
            }
            saved
        };
        if is_stale {
            note(&format!(
                "No majority has confirmed this state. It may be missing {}.",
                age_text(&counts)
            ));
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Writes under another name, and renames the file once it is complete.
    fn write_file(&self) -> anyhow::Result<Saved> {
        let mut part = self.file.clone().into_os_string();
        part.push(".part");
        let part = PathBuf::from(part);
        let mut file = File::create(&part).with_context(|| part.display().to_string())?;
        let saved = self.write(&mut file).and_then(|saved| {
            file.sync_all()?;
            fs::rename(&part, &self.file).with_context(|| self.file.display().to_string())?;
            Ok(saved)
        });
        saved.inspect_err(|_| drop(fs::remove_file(&part)))
    }

    fn write(&self, out: &mut dyn Write) -> anyhow::Result<Saved> {
        match &self.data {
            Some(dir) => from_directory(dir, out),
            None => block_on(self.query_node(out))?,
        }
    }

    async fn query_node(&self, out: &mut dyn Write) -> anyhow::Result<Saved> {
        let mut admin = admin_client::connect(&self.node).await?;
        // After this read barrier the node's own state is current.
        let is_stale = match admin.get_access(GetAccessRequest {}).await {
            Ok(_) => false,
            Err(status) if status.code() == Code::Unavailable && !self.require_quorum => true,
            Err(status) => return Err(admin_client::explain(status)),
        };
        let (_, status) = admin_client::status(&self.node).await?;
        // An empty backup must not replace the last good one.
        ensure!(
            !status.nodes.is_empty(),
            "this node has not received the cluster's state yet; use another node"
        );
        let rules = admin.diagnostics(DiagnosticsRequest {}).await;
        let rules = rules.map_err(admin_client::explain)?.into_inner();
        let (purges, purged_chunks) = purges(&mut admin).await?;
        let upstreams = list_upstreams(&mut admin).await?;
        let archive = current_config(&mut admin).await?;
        let filter = RefFilter {
            stale: is_stale,
            ..RefFilter::default()
        };
        let rows = admin.list_refs(filter).await.map_err(admin_client::explain);
        let mut rows = rows
            .context("the node cannot list its refs; stop it, and use `weir backup --data DIR`")?
            .into_inner();
        let settings = status.settings.into_iter();
        let nodes = status.nodes.into_iter().map(|node| BackupNode {
            name: node.name,
            id: node.id,
            zone: node.zone,
            host: node.host,
            weight: node.weight,
        });
        let head = Head {
            weir_backup: VERSION,
            cluster: status.cluster,
            taken_at: unix_now(),
            stale: is_stale,
            settings: settings.map(|one| (one.name, one.value)).collect(),
            access: rules.access_rules,
            retention: rules.retention_rules,
            purges,
            purged_chunks,
            sequence: 0,
            nodes: nodes.collect(),
            upstreams,
            archive,
        };
        let mut saving = Saving::begin(out, &head)?;
        while let Some(row) = rows.message().await.map_err(admin_client::explain)? {
            saving.add(row)?;
        }
        saving.finish()
    }
}

/// A backup that is being written, with its progress.
struct Saving<'a> {
    writer: Writer<BufWriter<&'a mut dyn Write>>,
    progress: ProgressLine,
    is_stale: bool,
}

impl<'a> Saving<'a> {
    fn begin(out: &'a mut dyn Write, head: &Head) -> anyhow::Result<Self> {
        Ok(Self {
            writer: Writer::begin(BufWriter::new(out), head)?,
            progress: ProgressLine::default(),
            is_stale: head.stale,
        })
    }

    fn add(&mut self, row: RefRow) -> anyhow::Result<()> {
        self.writer.add(row)?;
        let refs = self.writer.counts().refs;
        if refs.is_multiple_of(STEP) {
            self.progress.show(&format!("{refs} refs"));
        }
        Ok(())
    }

    fn finish(self) -> anyhow::Result<Saved> {
        let (counts, is_stale) = (self.writer.counts(), self.is_stale);
        self.writer.finish()?;
        Ok(Saved { counts, is_stale })
    }
}

/// The upstreams; none if the node's version has none.
async fn list_upstreams(admin: &mut admin_client::Client) -> anyhow::Result<Upstreams> {
    let request = ListUpstreamsRequest { check: false };
    let rows = match admin.list_upstreams(request).await {
        Err(status) if status.code() == Code::Unimplemented => Vec::new(),
        listed => listed.map_err(admin_client::explain)?.into_inner().rows,
    };
    let messages = rows.into_iter().filter_map(|row| row.upstream);
    Ok(messages.map(upstreams::from_message).collect())
}

/// The purges that are in force, and the list of their chunks; none if the node's version has no
/// purges.
async fn purges(admin: &mut admin_client::Client) -> anyhow::Result<(Vec<BackupPurge>, String)> {
    let listed = match admin.list_purges(ListPurgesRequest {}).await {
        Err(status) if status.code() == Code::Unimplemented => Default::default(),
        listed => listed.map_err(admin_client::explain)?.into_inner(),
    };
    let purges = listed.purges.into_iter().map(|purge| BackupPurge {
        hashes: purge.hashes,
        at: purge.at,
    });
    Ok((purges.collect(), listed.chunks))
}

fn from_directory(dir: &Path, out: &mut dyn Write) -> anyhow::Result<Saved> {
    let data = DataDir::open_read_only(dir)?;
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
    let mut saving = Saving::begin(out, &head)?;
    for found in salvage.into_refs()? {
        let (key, row) = found?;
        saving.add(row_of_ref(key, row))?;
    }
    saving.finish()
}

/// The warning for a cluster that has nothing but this backup of its predecessor.
fn unknown_history(head: &Head) -> String {
    let time = match head.taken_at {
        0 => String::new(),
        at => format!(" ({})", time_text(at)),
    };
    format!(
        "Weir cannot know of purges and revocations that the old cluster made after the \
         backup{time}. They are not in force here: repeat them."
    )
}

/// What a state that no majority has confirmed may lack. It is no older than its newest push.
pub(super) fn age_text(counts: &RefCounts) -> String {
    match counts.newest_push {
        0 => "any change that did not reach this node; it has no refs".to_owned(),
        at => format!(
            "changes after its newest push, at {} ({} ago)",
            time_text(at),
            duration_text(unix_now().saturating_sub(at))
        ),
    }
}
