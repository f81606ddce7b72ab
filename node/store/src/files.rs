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
/// The directory of uploads in progress. It is emptied at startup.
pub(crate) const TEMP_DIR: &str = "tmp";
/// The directory of damaged files, whose names start with a sequence number.
pub(crate) const QUARANTINE_DIR: &str = "quarantine";
/// Maximum number of files in quarantine, which is enough for diagnosis. Each may be as large as
/// any blob, and does not count as used space.
pub(crate) const QUARANTINED_MAX: usize = 4;

/// Locks that ensure that only one thread at a time creates, renames or removes the file of a blob.
pub(crate) struct FileNames {
    /// One lock per directory, indexed by the first byte of the hash. The value is `true` if the
    /// directory is known to exist durably. These blocking mutexes are held across a rename and a
    /// sync, on blocking threads only.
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

    /// Locks the file name of a blob, along with all other names in the same directory.
    pub(crate) fn lock(&self, digest: &Digest) -> MutexGuard<'_, bool> {
        self.directories[usize::from(digest.hash[0])].lock()
    }

    /// Waits for all file name changes that are in progress.
    pub(crate) fn wait_for_changes(&self) {
        for directory in &self.directories {
            drop(directory.lock());
        }
    }

    /// Returns the path for a new temporary file, unique within this run of the process.
    pub(crate) fn temporary(&self) -> PathBuf {
        let number = self.temporary.fetch_add(1, Relaxed);
        Path::new(TEMP_DIR).join(number.to_string())
    }

    /// Returns the path for an upload's temporary file. The name contains the digest, so that a
    /// purge can find the file.
    pub(crate) fn temporary_for(&self, digest: &Digest) -> PathBuf {
        let number = self.temporary.fetch_add(1, Relaxed);
        Path::new(TEMP_DIR).join(format!("{number}-{}", name(digest)))
    }
}

/// Limits the number of open files of large blobs. Reads and uploads share the limit.
#[derive(Clone)]
pub(crate) struct OpenFileLimit(Arc<Semaphore>);

impl OpenFileLimit {
    pub(crate) fn new(files: usize) -> Self {
        Self(Arc::new(Semaphore::new(files)))
    }

    /// Acquires a permit to open one more file. Fails instead of waiting, because an upload needs
    /// several nodes, so waiting uploads could deadlock.
    pub(crate) fn acquire(&self) -> Result<OwnedSemaphorePermit, Error> {
        self.0.clone().try_acquire_owned().map_err(|_| {
            shortage::note(Resource::OpenFiles);
            let cause = io::Error::other("raise this node's limit of open files");
            Error::io("too many concurrent transfers of large blobs", cause)
        })
    }
}

/// Durably renames a synced file to its final name. `staged` proves that its bytes match that name.
/// `exists` is the value guarded by the directory's lock.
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
    // A rename is durable only once both directories are synced.
    let synced =
        sync_directory(disk, &directory).and_then(|()| sync_directory(disk, Path::new(TEMP_DIR)));
    synced.or_else(|error| {
        if is_open_file_limit(&error) {
            // No sync has failed, because a directory could not even be opened. Undo the rename.
            disk.rename(&to, from).map_err(sync_failed).and(Err(error))
        } else {
            Err(error)
        }
    })
}

/// Removes a blob's directory if it is empty, to free its inode. `exists` is the value guarded by
/// the directory's lock.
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

/// Syncs a directory. Errors are marked as failed syncs, except when the directory cannot be opened
/// because it is missing or file descriptors are exhausted.
pub(crate) fn sync_directory(disk: &dyn Disk, directory: &Path) -> io::Result<()> {
    disk.sync_dir(directory).map_err(|error| {
        if is_open_file_limit(&error) || error.kind() == io::ErrorKind::NotFound {
            error
        } else {
            sync_failed(error)
        }
    })
}

pub(crate) fn directory(first: u8) -> PathBuf {
    Path::new(DIR).join(format!("{first:02x}"))
}

/// Returns the path of a large blob's file.
pub(crate) fn path(digest: &Digest) -> PathBuf {
    directory(digest.hash[0]).join(name(digest))
}

/// Moves a damaged file into the quarantine directory, and deletes the oldest files there beyond
/// the limit.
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
    // Otherwise a power cut could bring the file back, and its blob would count as present.
    disk.sync_dir(directory)?;
    disk.sync_dir(&self::directory(digest.hash[0]))?;
    let mut old = held.iter().rev().skip(QUARANTINED_MAX - 1);
    old.try_for_each(|name| disk.remove(&directory.join(name)))
}

/// Parses the name of a large blob's file. Returns `None` if the store did not create such a name.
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
