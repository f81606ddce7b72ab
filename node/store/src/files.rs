//! Names and directories of large blobs. Each is one file, `files/<first byte>/<key>`, with a
//! [trailer](crate::layout::trailer) after its bytes. [`Digest::key`] gives the key:
//! `<hash>-<size>` for the blobs that all instances share.
//!
//! A file is complete and synced before it gets its name, and visible in the
//! index only after its directory is synced (a rename alone does not survive a
//! power cut).

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use weir_core::{
    Digest, Error,
    blob::{SMALL_BLOB_BYTES, Staged},
    disk::{Disk, is_open_file_limit},
    shortage::{self, Resource},
};

use crate::{error::UnknownFormat, volume::sync_failed};

/// The directory of large blobs.
pub(crate) const DIR: &str = "files";
/// Directory of uploads under way; emptied at the start.
pub(crate) const TEMP_DIR: &str = "tmp";
/// Directory of damaged files, numbered.
pub(crate) const QUARANTINE_DIR: &str = "quarantine";
/// Most files in quarantine: enough to see what happened to them. Each may be as
/// large as any blob, and does not count as used space.
pub(crate) const QUARANTINED_MAX: usize = 4;

/// Locks on file names: each name is changed by one thread at a time.
pub(crate) struct FileNames {
    /// By first byte of the hash; `true` if its directory is known to exist durably.
    /// Blocking mutexes held across a rename and a sync, on blocking threads only.
    directories: Vec<Mutex<bool>>,
    temporary: AtomicU64,
}

impl FileNames {
    pub(crate) fn new() -> Self {
        Self {
            directories: (0..256).map(|_| Mutex::new(false)).collect(),
            temporary: AtomicU64::new(0),
        }
    }

    /// Locks the file name of a blob, and of all in the same directory.
    pub(crate) fn lock(&self, digest: &Digest) -> MutexGuard<'_, bool> {
        self.directories[usize::from(digest.hash[0])].lock()
    }

    /// Waits for the changes of names that are under way.
    pub(crate) fn wait_for_changes(&self) {
        for directory in &self.directories {
            drop(directory.lock());
        }
    }

    /// Path of a new temporary file, unique since the start.
    pub(crate) fn temporary(&self) -> PathBuf {
        let number = self.temporary.fetch_add(1, Relaxed);
        Path::new(TEMP_DIR).join(number.to_string())
    }

    /// The same for an upload. It names the blob, so that a purge finds it.
    pub(crate) fn temporary_for(&self, digest: &Digest) -> PathBuf {
        let number = self.temporary.fetch_add(1, Relaxed);
        Path::new(TEMP_DIR).join(format!("{number}-{}", name(digest)))
    }
}

/// Limit on the open files of large blobs, shared by reads and uploads.
#[derive(Clone)]
pub(crate) struct OpenFileLimit(Arc<Semaphore>);

impl OpenFileLimit {
    pub(crate) fn new(files: usize) -> Self {
        Self(Arc::new(Semaphore::new(files)))
    }

    /// Permits one more open file. It does not wait: an upload needs several nodes, so uploads
    /// could deadlock.
    pub(crate) fn acquire(&self) -> Result<OwnedSemaphorePermit, Error> {
        self.0.clone().try_acquire_owned().map_err(|_| {
            shortage::note(Resource::OpenFiles);
            let why = io::Error::other("raise this node's limit of open files");
            Error::io("too many concurrent transfers of large blobs", why)
        })
    }
}

/// Gives a synced file its name, durably. `staged` proves that its bytes hash to that
/// name; `exists` is the lock on it.
pub(crate) fn publish(
    disk: &dyn Disk,
    from: &Path,
    staged: &Staged,
    exists: &mut bool,
) -> io::Result<()> {
    let digest = staged.digest();
    let directory = directory(digest.hash[0]);
    if !*exists {
        disk.create_dir(&directory)?;
        sync_directory(disk, Path::new(DIR))?;
        *exists = true;
    }
    let to = path(&digest);
    disk.rename(from, &to)?;
    // A rename is sure only when both directories are synced.
    let synced =
        sync_directory(disk, &directory).and_then(|()| sync_directory(disk, Path::new(TEMP_DIR)));
    synced.or_else(|error| match is_open_file_limit(&error) {
        // Nothing was synced in vain: it is as if nobody had tried.
        true => disk.rename(&to, from).map_err(sync_failed).and(Err(error)),
        false => Err(error),
    })
}

/// Removes the directory of a blob if it is empty, for its inode. `exists` is the lock on it.
pub(crate) fn remove_directory(
    disk: &dyn Disk,
    digest: &Digest,
    exists: &mut bool,
) -> io::Result<()> {
    let directory = directory(digest.hash[0]);
    if disk.list(&directory).is_ok_and(|files| files.is_empty()) {
        // Otherwise a power cut could bring back a file that a purge has found to be gone.
        sync_directory(disk, &directory)?;
        *exists &= disk.remove_dir(&directory).is_err();
    }
    Ok(())
}

/// Syncs a directory. Opening it may fail because it is gone or for want of file handles, which is
/// no failed sync.
pub(crate) fn sync_directory(disk: &dyn Disk, directory: &Path) -> io::Result<()> {
    disk.sync_dir(directory).map_err(|error| {
        match is_open_file_limit(&error) || error.kind() == io::ErrorKind::NotFound {
            true => error,
            false => sync_failed(error),
        }
    })
}

pub(crate) fn directory(first: u8) -> PathBuf {
    Path::new(DIR).join(format!("{first:02x}"))
}

/// Path of a large blob.
pub(crate) fn path(digest: &Digest) -> PathBuf {
    directory(digest.hash[0]).join(name(digest))
}

/// Moves a damaged file into the quarantine directory; the oldest there are deleted.
pub(crate) fn quarantine(disk: &dyn Disk, digest: &Digest) -> io::Result<()> {
    let directory = Path::new(QUARANTINE_DIR);
    let listed = disk.list(directory)?;
    let mut held: Vec<_> = listed.into_iter().map(|entry| entry.name).collect();
    held.sort_unstable();
    let number = held.last().and_then(|last| last.split_once('-'));
    let number = number.and_then(|(number, _)| u32::from_str_radix(number, 16).ok());
    let number = number.map_or(0, |number| number.saturating_add(1));
    let to = format!("{number:08x}-{}", name(digest));
    disk.rename(&path(digest), &directory.join(to))?;
    let mut old = held.iter().rev().skip(QUARANTINED_MAX - 1);
    old.try_for_each(|name| disk.remove(&directory.join(name)))
}

/// Parses the name of a large blob's file; `None` if it is none of ours.
pub(crate) fn digest_of(name: &str) -> Result<Option<Digest>, UnknownFormat> {
    Ok(Digest::parse_key(name)?.filter(|digest| digest.size > SMALL_BLOB_BYTES))
}

fn name(digest: &Digest) -> String {
    digest.key()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_come_back_and_others_are_none() {
        let digest = Digest {
            hash: [0xab; 32],
            size: SMALL_BLOB_BYTES + 1,
            ..Digest::EMPTY
        };
        let hash = digest.hash_hex();
        assert_eq!(name(&digest), format!("{hash}-1048577"));
        assert_eq!(digest_of(&name(&digest)), Ok(Some(digest)));
        let result = digest_of(&format!("{hash}-1048577-9-1-0"));
        assert!(matches!(result, Err(UnknownFormat::Keyspace(_))));
        for name in [
            "",
            "-",
            &hash,
            &format!("{hash}-1"),
            &format!("{hash}-01048577"),
        ] {
            assert_eq!(digest_of(name), Ok(None), "{name}");
        }
    }
}
