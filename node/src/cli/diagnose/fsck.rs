//! `weir fsck`: checks the blob store and the Raft files of a stopped node.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, lchown},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, ensure};
use clap::Args;
use serde::Serialize;
use weir_core::{Digest, disk::RealDisk};
use weir_daemon::data_dir::{DataDir, STATE};
use weir_store::fsck::{self, FsckReport, Holdings, Place};

use crate::cli::{
    Output, say,
    shared::{
        runner::Exit,
        terminal::{json_help, note},
    },
};

/// Exit status for damage. 1 and 2 mean that the check itself failed.
const DAMAGED: Exit = Exit(3);

/// Check the blobs and the Raft files of a stopped node
///
/// Reads and verifies every blob in the data directory, the Raft journal, its
/// snapshot and the refs, and reports damage. After a clean shutdown, missing segments and files
/// count as damage too. With --repair, damaged copies are removed, and all other blobs
/// keep their leases. After its start, the node fetches the removed blobs from other
/// nodes and checks the pinned refs. Raft files are never changed or repaired.
///
/// With --list, prints one line per blob: hash and size; kind, digest function and
/// namespace (0 is shared by all instances); and the segment or file. Damaged and
/// deleted copies are omitted. The report then goes to standard error.
///
/// Exits with 0 if there is no damage or it was repaired, with 3 if there is damage,
/// and with 1 if the check failed.
///
/// Examples:
///   weir fsck /var/lib/weir
///   weir fsck /var/lib/weir --repair
///   weir fsck /var/lib/weir --list
///   weir fsck /var/lib/weir --list --json
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print one JSON document"))]
pub(crate) struct Fsck {
    /// The data directory (node.data)
    dir: PathBuf,
    /// Remove damaged copies
    #[arg(long, conflicts_with = "list")]
    repair: bool,
    /// Print every blob that the node stores, and its location
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    output: Output,
}

impl Fsck {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let data = DataDir::open(&self.dir)?;
        let blobs = data.subfolder("blobs")?;
        let disk = RealDisk::new(&blobs);
        let (mut report, holdings) = if self.repair {
            let report = fsck::repair(&disk);
            return_to_owner(&blobs)
                .context("cannot give the new files to the directory's owner")?;
            let report = report.with_context(|| format!("cannot repair {}", self.dir.display()))?;
            (report, Holdings::default())
        } else {
            fsck::list(&disk).with_context(|| format!("cannot read {}", self.dir.display()))?
        };
        let has_run = data.has_applied_state();
        let mut raft_damages =
            weir_raft::check_files(Arc::new(RealDisk::new(self.dir.join("raft"))), has_run)
                .with_context(|| format!("cannot read the Raft files in {}", self.dir.display()))?;
        if has_run {
            let scratch = tempfile::tempdir().context("cannot create a temporary directory")?;
            let checked = weir_raft::check_applied_state(&self.dir.join(STATE), scratch.path());
            raft_damages.extend(checked.context("cannot copy the refs to TMPDIR to check them")?);
        }
        let is_ok = (self.repair || report.is_clean()) && raft_damages.is_empty();
        for damage in raft_damages {
            report.damage_first(damage);
        }
        if self.output.json {
            say(serde_json::to_string_pretty(&Document {
                report,
                blobs: self.list.then(|| rows(&holdings)),
            })?);
        } else if self.list {
            for row in rows(&holdings) {
                let Row { hash, size, .. } = row;
                let kind = row.kind;
                let function = row.digest_function;
                let namespace = row.namespace;
                let place = row.place;
                say(format_args!(
                    "{hash}/{size}  {kind} {function} {namespace}  {place}"
                ));
            }
            note(report.to_string().trim_end());
        } else {
            say(report.to_string().trim_end());
        }
        ensure!(is_ok, DAMAGED);
        Ok(())
    }
}

/// Gives the files that root has created below `blobs` to the owner of that directory. The node
/// could not open them otherwise.
fn return_to_owner(blobs: &Path) -> io::Result<()> {
    let owner = fs::metadata(blobs)?;
    if owner.uid() == 0 || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let mut directories = vec![blobs.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let found = fs::symlink_metadata(&path)?;
            if found.uid() == 0 {
                lchown(&path, Some(owner.uid()), Some(owner.gid()))?;
            }
            directories.extend(found.is_dir().then_some(path));
        }
    }
    Ok(())
}

/// The output of `--json`.
#[derive(Serialize)]
struct Document {
    #[serde(flatten)]
    report: FsckReport,
    #[serde(skip_serializing_if = "Option::is_none")]
    blobs: Option<Vec<Row>>,
}

/// A blob that the node holds.
#[derive(Serialize)]
struct Row {
    hash: String,
    size: u64,
    kind: &'static str,
    digest_function: &'static str,
    namespace: u32,
    #[serde(rename = "where")]
    place: String,
}

fn rows(holdings: &Holdings) -> Vec<Row> {
    let row = |(digest, place): (&Digest, &Place)| {
        let space = digest.space;
        Row {
            hash: digest.hash_hex(),
            size: digest.size,
            kind: space.kind.name(),
            digest_function: space.function.name(),
            namespace: space.namespace,
            place: place.to_string(),
        }
    };
    holdings.iter().map(row).collect()
}
