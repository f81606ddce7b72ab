//! Snapshots: the applied state as one checksummed file.
//!
//! ```text
//!   state machine ─► builder (copy-on-write: before_images) ─► file ─► sent to other nodes
//!   another node  ─► receive: file and new rows ─► state machine installs both
//!   after a start, or when another node finds damage: repair
//! ```
//!
//! Invariants: a snapshot is written under a temporary name, synced, renamed
//! and its directory synced, before anybody uses it; there is one current snapshot,
//! and the older ones go only after it is durable.
//!
//! Whoever reads a snapshot checks it as it goes. One that nobody reads is read
//! only by [`repair`], and never to find out which is the newest: that would cost
//! as much as there are refs.

mod before_images;
mod builder;
mod format;
mod receive;
pub(crate) mod repair;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use format::Writer;
use tokio::sync::Notify;
use weir_core::{
    blocking::{BackgroundDrop, Throttle},
    disk::{Disk, DiskFile},
    entropy,
};

use crate::raft::{
    ref_store::Position,
    types::{SnapshotMeta, TypeConfig},
};

pub(crate) use before_images::BeforeImages;
pub(crate) use builder::Builder;
pub(crate) use format::{RECORDS_PER_FRAME, Reader, SYNC_BYTES, SnapshotHeader};
pub(crate) use receive::Received;

/// A snapshot in openraft's terms: metadata and [`SnapshotData`].
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// Content of a snapshot, by its origin.
pub(crate) enum SnapshotData {
    /// A snapshot that this node made.
    Own(SnapshotFile),
    /// A snapshot from another node, ready to be installed.
    Received(Box<BackgroundDrop<Received>>),
}

/// A snapshot file, synced and whole. The path is relative to the disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) len: u64,
}

/// Temporary file of an unfinished snapshot; removed when it is dropped before it
/// is published.
pub(crate) struct TemporarySnapshot {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    len: u64,
    is_published: bool,
}

/// Snapshot directory of a node. Clones share it.
#[derive(Clone)]
pub(crate) struct Snapshots {
    disk: Arc<dyn Disk>,
    /// Notified when the newest snapshot may be damaged.
    check: Arc<Notify>,
}

impl Snapshots {
    const DIR: &str = "snapshots";

    /// The disk that holds the snapshots and all other files of Raft.
    pub(crate) fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    /// Opens the directory; removes what unfinished writes left.
    pub(crate) fn open(disk: Arc<dyn Disk>) -> io::Result<Self> {
        let dir = Path::new(Self::DIR);
        disk.create_dir(dir)?;
        for entry in disk.list(dir)? {
            if !entry.name.ends_with(".snapshot") {
                disk.remove(&dir.join(entry.name))?;
            }
        }
        disk.sync_dir(Path::new(""))?;
        let check = Arc::default();
        Ok(Self { disk, check })
    }

    /// Requests a check of the newest snapshot: another node found it damaged, or
    /// it has not been read since this one started.
    pub(crate) fn request_check(&self) {
        self.check.notify_one();
    }

    /// Waits for [`Self::request_check`]. Requests made while nobody waits count as
    /// one.
    pub(crate) async fn check_requested(&self) {
        self.check.notified().await;
    }

    /// The newest snapshot whose header is intact; an error if another version wrote it.
    pub(crate) fn newest(&self) -> io::Result<Option<(SnapshotFile, SnapshotHeader)>> {
        let mut names: Vec<_> = self.names()?;
        while let Some(entry) = names.pop() {
            let path = Path::new(Self::DIR).join(&entry.name);
            match Reader::open(&*self.disk, &path) {
                Ok((head, _)) => {
                    let len = entry.len;
                    return Ok(Some((SnapshotFile { path, len }, head)));
                }
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    let what = format!("{}: {error}", path.display());
                    return Err(io::Error::new(error.kind(), what));
                }
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "snapshot cannot be read");
                }
            }
        }
        Ok(None)
    }

    /// Reports whether there is a snapshot file, readable or not.
    pub(crate) fn has_any(&self) -> io::Result<bool> {
        Ok(!self.names()?.is_empty())
    }

    /// Snapshot files, oldest first.
    fn names(&self) -> io::Result<Vec<weir_core::disk::DirEntry>> {
        let mut names = self.disk.list(Path::new(Self::DIR))?;
        names.retain(|entry| entry.name.ends_with(".snapshot"));
        names.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(names)
    }

    /// Opens a snapshot: its header, and a reader of its refs.
    pub(crate) fn read(&self, file: &SnapshotFile) -> io::Result<(SnapshotHeader, Reader)> {
        Reader::open(&*self.disk, &file.path)
    }

    /// Reads the newest snapshot to its end and returns the damage found. None if it
    /// is whole, and if there is none.
    pub(crate) fn find_damage(&self) -> io::Result<Option<io::Error>> {
        let Some(newest) = self.names()?.pop() else {
            return Ok(None);
        };
        let path = Path::new(Self::DIR).join(newest.name);
        let read = Reader::open(&*self.disk, &path);
        let checked = read.and_then(|(_, mut rest)| while_some(|| rest.frame()));
        Ok(match checked {
            // A newer one took its place meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            checked => checked.err(),
        })
    }

    /// Begins a snapshot of this node's own.
    pub(crate) fn write(&self, head: &SnapshotHeader) -> io::Result<Writer> {
        let mut writer = self.temporary()?;
        writer.begin(head)?;
        Ok(writer)
    }

    /// Begins a file for a snapshot that comes from another node.
    pub(crate) fn temporary(&self) -> io::Result<Writer> {
        let name = format!("{:016x}.temporary", entropy::random::<u64>());
        let path = Path::new(Self::DIR).join(name);
        Ok(Writer {
            file: self.disk.create(&path)?,
            written: TemporarySnapshot {
                disk: Arc::clone(&self.disk),
                path,
                len: 0,
                is_published: false,
            },
            refs: Vec::new(),
            records: Vec::new(),
        })
    }

    /// Makes a finished file the current snapshot and removes the others.
    pub(crate) fn publish(
        &self,
        position: &Position,
        mut file: TemporarySnapshot,
    ) -> io::Result<SnapshotFile> {
        let (term, index) = position
            .last
            .map_or((0, 0), |last| (last.leader_id.term, last.index));
        let dir = Path::new(Self::DIR);
        let name = format!("{index:016x}-{term:016x}.snapshot");
        let path = dir.join(&name);
        self.disk.rename(&file.path, &path)?;
        file.is_published = true;
        self.disk.sync_dir(dir)?;
        for entry in self.names()? {
            if entry.name < name {
                self.disk.remove(&dir.join(entry.name))?;
            }
        }
        let len = file.len;
        Ok(SnapshotFile { path, len })
    }

    /// Opens a snapshot as plain bytes, to send it.
    pub(crate) fn open_file(&self, file: &SnapshotFile) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(&file.path)
    }
}

impl Drop for TemporarySnapshot {
    fn drop(&mut self) {
        if !self.is_published
            && let Err(error) = self.disk.remove(&self.path)
        {
            let path = self.path.display();
            tracing::debug!(%path, %error, "temporary snapshot stays until the next start");
        }
    }
}

/// Calls `next` until it returns none, with rests.
fn while_some<T>(mut next: impl FnMut() -> io::Result<Option<T>>) -> io::Result<()> {
    let mut throttle = Throttle::start();
    while next()?.is_some() {
        throttle.rest();
    }
    Ok(())
}

/// Metadata of a snapshot as of a position.
pub(crate) fn snapshot_meta(position: &Position) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: position.last,
        last_membership: position.membership.clone(),
    }
}
