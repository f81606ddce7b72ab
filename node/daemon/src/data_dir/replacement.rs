//! Atomically replaces a node's cluster with a new one that starts from a given state.
//!
//! ```text
//!   recovering.new/{raft,node.json}   still being written; deleted after a crash
//!   recovering/                       complete; moved into place when the directory is opened
//! ```
//!
//! The old `raft/` is moved to `left/CLUSTER/` with a copy of `node.json`, so that `weir backup
//! --data` can still read it.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use weir_auth::tls::ClusterCa;
use weir_core::disk::{Disk, RealDisk};
use weir_journal::reserve;

use super::{
    CA_FILE, DataDir, DataDirError, IDENTITY_FILE, Identity, LEFT, RAFT, STATE, boots::BOOTS_FILE,
    ca_error, create_subdirectory, failed, lock, read_identity,
};

pub(super) const UNFINISHED: &str = "recovering.new";
pub(super) const COMPLETE: &str = "recovering";

impl DataDir {
    /// Makes this node the first member of a new cluster, whose Raft files `fill` writes. Returns
    /// the directory to which the old files were moved. This call blocks.
    pub fn replace_cluster(
        self,
        identity: &Identity,
        fill: impl FnOnce(Arc<dyn Disk>) -> io::Result<()>,
    ) -> Result<PathBuf, DataDirError> {
        // Delete the reserve to free space for the new files on a full disk. Every start recreates
        // it.
        let _ = fs::remove_file(self.path.join(RAFT).join(reserve::FILE));
        stage(&self.path, identity, fill)?;
        move_in(&self.path)?;
        Ok(self.path.join(LEFT).join(self.identity.cluster.to_string()))
    }

    /// Like [`Self::create`], but also creates Raft files by calling `fill`. This call blocks.
    pub fn create_filled(
        path: &Path,
        identity: &Identity,
        ca: &ClusterCa,
        fill: impl FnOnce(Arc<dyn Disk>) -> io::Result<()>,
    ) -> Result<(), DataDirError> {
        Self::prepare(path)?;
        let _lock = lock(path)?;
        let file = path.join(CA_FILE);
        ca.write(&file).map_err(|error| ca_error(&file, &error))?;
        stage(path, identity, fill)?;
        move_in(path)
    }
}

/// Finishes a replacement that was interrupted after its new files had been completely written.
pub(super) fn finish(path: &Path) -> Result<(), DataDirError> {
    if !path.join(COMPLETE).exists() {
        return Ok(());
    }
    let _lock = lock(path)?;
    move_in(path)
}

fn stage(
    path: &Path,
    identity: &Identity,
    fill: impl FnOnce(Arc<dyn Disk>) -> io::Result<()>,
) -> Result<(), DataDirError> {
    let unfinished = path.join(UNFINISHED);
    if_present(fs::remove_dir_all(&unfinished), &unfinished)?;
    let raft = create_subdirectory(&create_subdirectory(path, UNFINISHED)?, RAFT)?;
    if let Err(source) = fill(Arc::new(RealDisk::new(&raft))) {
        let _ = fs::remove_dir_all(&unfinished);
        return Err(failed(&raft, source));
    }
    identity.write(&unfinished)?;
    rename(&unfinished, &path.join(COMPLETE))
}

/// Moves the staged files into place. Every step can be repeated after a crash.
fn move_in(path: &Path) -> Result<(), DataDirError> {
    let new = path.join(COMPLETE);
    if new.join(RAFT).exists() {
        if let Some(old) = read_identity(path)? {
            let left = create_subdirectory(path, LEFT)?;
            let preserved_dir = create_subdirectory(&left, &old.cluster.to_string())?;
            old.write(&preserved_dir)?;
            for name in [RAFT, BOOTS_FILE] {
                rename(&path.join(name), &preserved_dir.join(name))?;
            }
        }
        let state = path.join(STATE);
        if_present(fs::remove_dir_all(&state), &state)?;
        rename(&new.join(RAFT), &path.join(RAFT))?;
    }
    rename(&new.join(IDENTITY_FILE), &path.join(IDENTITY_FILE))?;
    if_present(fs::remove_dir(&new), &new)
}

/// Durably renames a file, if it exists.
fn rename(from: &Path, to: &Path) -> Result<(), DataDirError> {
    if_present(fs::rename(from, to), from)?;
    for parent in [to, from].into_iter().filter_map(Path::parent) {
        if_present(RealDisk::new(parent).sync_dir(Path::new("")), parent)?;
    }
    Ok(())
}

fn if_present(outcome: io::Result<()>, path: &Path) -> Result<(), DataDirError> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome.map_err(|source| failed(path, source)),
    }
}

#[cfg(test)]
mod tests {
    use weir_core::{ClusterId, NodeId, disk::replace_file};

    use super::*;
    use crate::data_dir::Origin;

    fn identity(cluster: u128) -> Identity {
        Identity::new(ClusterId(cluster), NodeId(2), "n", Origin::Joined)
    }

    fn write(text: &'static str) -> impl FnOnce(Arc<dyn Disk>) -> io::Result<()> {
        move |disk| replace_file(&*disk, Path::new("log"), text.as_bytes())
    }

    #[test]
    fn a_replacement_that_is_interrupted_leaves_the_old_cluster_or_the_new_one() {
        let old = Path::new(LEFT).join(ClusterId(1).to_string());
        let new = Path::new(COMPLETE);
        let steps: [(PathBuf, PathBuf); 4] = [
            (RAFT.into(), old.join(RAFT)),
            (BOOTS_FILE.into(), old.join(BOOTS_FILE)),
            (new.join(RAFT), RAFT.into()),
            (new.join(IDENTITY_FILE), IDENTITY_FILE.into()),
        ];
        for done in 0..=steps.len() {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path();
            let ca = ClusterCa::create().unwrap();
            let log = |dir: &Path| fs::read_to_string(path.join(dir).join("raft/log")).unwrap();
            let cluster = || DataDir::open(path).unwrap().identity().cluster.0;
            DataDir::create_filled(path, &identity(1), &ca, write("old")).unwrap();
            DataDir::open(path).unwrap().begin_boot().unwrap();

            fs::create_dir_all(path.join(UNFINISHED).join("raft/half")).unwrap();
            assert_eq!((cluster(), log(Path::new(""))), (1, "old".into()));

            stage(path, &identity(2), write("new")).unwrap();
            fs::create_dir_all(path.join(&old)).unwrap();
            for (from, to) in &steps[..done] {
                fs::rename(path.join(from), path.join(to)).unwrap();
            }
            assert_eq!((cluster(), log(Path::new(""))), (2, "new".into()));
            assert_eq!(log(&old), "old");
            for gone in [COMPLETE, BOOTS_FILE, "raft/half"] {
                assert!(!path.join(gone).exists(), "{gone} after {done} steps");
            }
        }
    }
}
