//! Snapshots: the applied state as one checksummed file.
//!
//! ```text
//!   state machine ─► builder (copy-on-write: before_images) ─► file ─► sent to other nodes
//!   another node  ─► receive: file and new database ─► state machine installs both
//!   after a start, or when another node finds damage: repair
//! ```
//!
//! Invariants: before a snapshot is used, it is written under a temporary name, synced and renamed,
//! and its directory is synced. There is one current snapshot, and older ones are only removed once
//! it is durable.
//!
//! Every reader verifies a snapshot while reading it, and [`repair`] verifies snapshots that are
//! otherwise unused. Finding the newest snapshot does not read whole files, because that would take
//! time proportional to the number of refs.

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

use crate::{
    ref_store::Position,
    types::{SnapshotMeta, TypeConfig},
};

pub(crate) use before_images::BeforeImages;
pub(crate) use builder::Builder;
pub(crate) use format::{RECORDS_PER_FRAME, Reader, SYNC_BYTES, SnapshotHeader};
pub(crate) use receive::Received;

/// openraft's snapshot type, which consists of metadata and [`SnapshotData`].
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The contents of a snapshot, which was either built locally or received.
pub(crate) enum SnapshotData {
    /// A snapshot that this node built.
    Own(SnapshotFile),
    /// A snapshot from another node, ready to be installed.
    Received(Box<BackgroundDrop<Received>>),
}

/// A complete, synced snapshot file. The path is relative to the disk's root.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) len: u64,
}

/// The temporary file of an unfinished snapshot. It is removed on drop unless it was published.
pub(crate) struct TemporarySnapshot {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    len: u64,
    is_published: bool,
}

/// A node's snapshot directory. Clones share it.
#[derive(Clone)]
pub(crate) struct Snapshots {
    disk: Arc<dyn Disk>,
    /// Notified when the newest snapshot may be damaged.
    check: Arc<Notify>,
}

impl Snapshots {
    const DIR: &str = "snapshots";

    /// Returns the disk that holds the snapshots and all other Raft files.
    pub(crate) fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    /// Opens the snapshot directory, and removes the leftovers of unfinished writes.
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

    /// Requests verification of the newest snapshot, because another node found it damaged or
    /// because it has not been read since this node started.
    pub(crate) fn request_check(&self) {
        self.check.notify_one();
    }

    /// Waits for [`Self::request_check`]. Requests made while no task is waiting are merged into
    /// one.
    pub(crate) async fn check_requested(&self) {
        self.check.notified().await;
    }

    /// Returns the newest snapshot whose header is intact. Fails if another version wrote it.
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

    /// Returns `true` if any snapshot file exists, even an unreadable one.
    pub(crate) fn has_any(&self) -> io::Result<bool> {
        Ok(!self.names()?.is_empty())
    }

    /// Lists the snapshot files, oldest first.
    fn names(&self) -> io::Result<Vec<weir_core::disk::DirEntry>> {
        let mut names = self.disk.list(Path::new(Self::DIR))?;
        names.retain(|entry| entry.name.ends_with(".snapshot"));
        names.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(names)
    }

    /// Opens a snapshot, and returns its header and a reader of its rows.
    pub(crate) fn read(&self, file: &SnapshotFile) -> io::Result<(SnapshotHeader, Reader)> {
        Reader::open(&*self.disk, &file.path)
    }

    /// Reads the whole of the newest snapshot, and returns the first damage found. Returns `None`
    /// if the snapshot is intact or there is none.
    pub(crate) fn find_damage(&self) -> io::Result<Option<io::Error>> {
        let Some(newest) = self.names()?.pop() else {
            return Ok(None);
        };
        let path = Path::new(Self::DIR).join(newest.name);
        let read = Reader::open(&*self.disk, &path);
        let checked = read.and_then(|(_, mut rest)| while_some(|| rest.frame()));
        Ok(match checked {
            // A newer snapshot has replaced it in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            checked => checked.err(),
        })
    }

    /// Creates a temporary file for a locally built snapshot, and writes its header.
    pub(crate) fn write(&self, head: &SnapshotHeader) -> io::Result<Writer> {
        let mut writer = self.temporary()?;
        writer.begin(head)?;
        Ok(writer)
    }

    /// Creates an empty temporary snapshot file, for example to receive a snapshot from another
    /// node.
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
            sum: Default::default(),
        })
    }

    /// Makes a finished file the current snapshot, and removes the older ones.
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

    /// Opens a snapshot as a raw file, for sending it to another node.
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
            tracing::debug!(%path, %error, "cannot remove a temporary snapshot; the next start will retry");
        }
    }
}

/// Calls `next` until it returns `None`, with throttling pauses between the calls.
fn while_some<T>(mut next: impl FnMut() -> io::Result<Option<T>>) -> io::Result<()> {
    let mut throttle = Throttle::start();
    while next()?.is_some() {
        throttle.pause();
    }
    Ok(())
}

/// Returns openraft's metadata for a snapshot at `position`.
pub(crate) fn snapshot_meta(position: &Position) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: position.last,
        last_membership: position.membership.clone(),
    }
}
