//! Read-only access to the cluster state of a stopped node. It also works on a read-only mount.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, ensure};
use tempfile::TempDir;
use weir_core::disk::RealDisk;
use weir_raft::recovery::{NodeFiles, Salvage};

use super::{
    DataDir, DataDirError, LEFT, RAFT, STATE, acquire_lock, failed, read_identity, remove_tree,
    replacement::COMPLETE,
};

/// Subdirectory of [`LEFT`] that preserves an applied state that was found without a Raft log at
/// startup.
const WITHOUT_LOG: &str = "state-without-log";

/// The state of a stopped node, and the temporary files that it is read from.
pub struct Salvaged {
    pub salvage: Salvage,
    pub scratch: TempDir,
}

impl DataDir {
    /// Opens the directory of a stopped node without creating or changing anything.
    pub fn open_read_only(path: &Path) -> anyhow::Result<Self> {
        ensure!(
            !path.join(COMPLETE).exists(),
            "a recovery of {} was interrupted; `weir serve` or `weir recover --yes` finishes it",
            path.display()
        );
        let identity = read_identity(path)?.ok_or_else(|| DataDirError::Empty {
            path: path.to_owned(),
        })?;
        // A directory in left/ has no lock file, and no process uses it.
        let file = match fs::File::open(path.join("LOCK")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::File::open(path),
            file => file,
        };
        Ok(Self {
            path: path.to_owned(),
            identity,
            _lock: acquire_lock(file.map_err(|source| failed(path, source))?, path)?,
        })
    }

    /// Reads the newest cluster state that can be recovered from the files. This call blocks.
    pub fn salvage(&self) -> anyhow::Result<Salvaged> {
        let scratch = tempfile::tempdir().context("cannot create a temporary directory")?;
        let files = NodeFiles {
            cluster: self.identity.cluster,
            raft: Arc::new(RealDisk::new(self.path.join(RAFT))),
            applied: &[self.path.join(STATE), self.state_without_log()],
            scratch: scratch.path(),
        };
        let salvage = Salvage::read(&files).with_context(|| {
            format!(
                "cannot read the state in {}. Use another node, or a backup: \
                 weir init --keep-blobs --restore FILE",
                self.path.display()
            )
        })?;
        Ok(Salvaged { salvage, scratch })
    }

    /// Preserves the applied state for [`Self::salvage`] using hard links. Raft discards that state
    /// when the log is gone, although it may be the last copy of the refs.
    pub(crate) fn keep_state_without_log(&self) -> io::Result<()> {
        let preserved_dir = self.state_without_log();
        remove_tree(&preserved_dir)?;
        link_tree(&self.path.join(STATE), &preserved_dir)
    }

    fn state_without_log(&self) -> PathBuf {
        self.path.join(LEFT).join(WITHOUT_LOG)
    }
}

fn link_tree(from: &Path, to: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(from) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    fs::create_dir_all(to)?;
    for entry in entries {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            link_tree(&entry.path(), &target)?
        } else {
            fs::hard_link(entry.path(), target)?
        }
    }
    Ok(())
}
