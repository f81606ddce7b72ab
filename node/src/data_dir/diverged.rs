//! Setting aside a Raft log and an applied state that differ from the cluster's.

use std::{
    fs,
    path::{Path, PathBuf},
};

use weir_core::{
    disk::{Disk, RealDisk},
    journal::reserve,
};

use super::{DataDirError, LEFT, RAFT, STATE, create_subfolder, failed, remove_tree};

/// Directory below [`LEFT`].
const DIVERGED: &str = "diverged";

/// Moves `raft/` and `state/` of a data directory to `left/diverged/`, in place of what an earlier
/// divergence left there, and creates them empty. Returns where they went. Blocks.
///
/// After a crash between the two moves, the next start discards an applied state that is ahead of
/// its log.
pub fn set_aside(data: &Path) -> Result<PathBuf, DataDirError> {
    let left = create_subfolder(data, LEFT)?;
    remove_tree(&left.join(DIVERGED)).map_err(|source| failed(&left, source))?;
    let aside = create_subfolder(&left, DIVERGED)?;
    for name in [RAFT, STATE] {
        let from = data.join(name);
        let moved = fs::rename(&from, aside.join(name));
        let synced = moved.and_then(|()| RealDisk::new(&aside).sync_dir(Path::new("")));
        synced.map_err(|source| failed(&from, source))?;
        create_subfolder(data, name)?;
    }
    // A full disk has no room for a second one. If this fails, the next start of Raft makes one.
    let reserve = Path::new(RAFT).join(reserve::FILE);
    let _ = fs::rename(aside.join(&reserve), data.join(&reserve));
    Ok(aside)
}
