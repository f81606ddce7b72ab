//! Moves aside a Raft log and an applied state that have diverged from the cluster's.

use std::{
    fs,
    path::{Path, PathBuf},
};

use weir_core::disk::{Disk, RealDisk};
use weir_journal::reserve;

use super::{
    DataDirError, IDENTITY_FILE, LEFT, RAFT, STATE, create_subdirectory, failed, remove_tree,
};

/// Subdirectory of [`LEFT`] that receives the diverged files.
const DIVERGED: &str = "diverged";
const FIRST_DIVERGED: &str = "diverged-first";

/// Moves `raft/` and `state/` to `left/diverged/`, and recreates them empty. Of earlier
/// divergences, only the first is kept. Returns the destination. This call blocks.
///
/// After a crash between the two moves, the next start discards an applied state that is ahead of
/// its log.
pub fn set_aside(data: &Path) -> Result<PathBuf, DataDirError> {
    let left = create_subdirectory(data, LEFT)?;
    // The first may be the newest state that ever existed. This fails if it was moved before.
    let _ = fs::rename(left.join(DIVERGED), left.join(FIRST_DIVERGED));
    remove_tree(&left.join(DIVERGED)).map_err(|source| failed(&left, source))?;
    let preserved_dir = create_subdirectory(&left, DIVERGED)?;
    for name in [RAFT, STATE] {
        let from = data.join(name);
        let moved = fs::rename(&from, preserved_dir.join(name));
        let synced = moved.and_then(|()| RealDisk::new(&preserved_dir).sync_dir(Path::new("")));
        synced.map_err(|source| failed(&from, source))?;
        create_subdirectory(data, name)?;
    }
    // Move the reserve back, because a full disk has no space for a second one. If this fails, the
    // next start of Raft creates one.
    let reserve = Path::new(RAFT).join(reserve::FILE);
    let _ = fs::rename(preserved_dir.join(&reserve), data.join(&reserve));
    // `weir backup --data` needs the identity. A full disk must not prevent the reload.
    let _ = fs::copy(data.join(IDENTITY_FILE), preserved_dir.join(IDENTITY_FILE));
    Ok(preserved_dir)
}
