//! Large blobs: a file each, `files/<first byte>/<key>`, with a [`trailer`] after the
//! bytes. [`Digest::key`] writes the key: `<hash>-<size>` for the blobs that all instances
//! share.
//!
//! A file is complete and synced before it gets its name, and visible in the
//! index only after its folder is synced (a rename alone does not survive a
//! power cut).

pub(super) mod read;
pub(super) mod trailer;
pub(super) mod upload;
pub(super) mod writer;

use std::{
    io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use parking_lot::{Mutex, MutexGuard};
use weir_cluster::{
    Digest,
    blob::{SMALL_BLOB_BYTES, Staged},
    journal::disk::{Disk, is_open_file_limit},
};

use super::{UnknownFormat, volume::sync_failed};

/// The folder of large blobs.
pub(super) const DIR: &str = "files";
/// Folder of uploads under way; emptied at the start.
pub(super) const TEMP_DIR: &str = "tmp";
/// Folder of damaged files, numbered.
pub(super) const QUARANTINE_DIR: &str = "quarantine";
/// Most files in quarantine: enough to see what happened to them. Each may be as
/// large as any blob, and does not count as used space.
pub(super) const QUARANTINED_MAX: usize = 4;

/// Locks on file names: each name is changed by one thread at a time.
pub(super) struct FileNames {
    /// By first byte of the hash; `true` if its folder is known to exist durably.
    /// Blocking mutexes held across a rename and a sync, on blocking threads only.
    folders: Vec<Mutex<bool>>,
    temporary: AtomicU64,
}

impl FileNames {
    pub(super) fn new() -> Self {
        Self {
            folders: (0..256).map(|_| Mutex::new(false)).collect(),
            temporary: AtomicU64::new(0),
        }
    }

    /// Locks the file name of a blob, and of all in the same folder.
    pub(super) fn lock(&self, digest: &Digest) -> MutexGuard<'_, bool> {
        self.folders[usize::from(digest.hash[0])].lock()
    }

    /// Waits for the changes of names that are under way.
    pub(super) fn wait_for_changes(&self) {
        for folder in &self.folders {
            drop(folder.lock());
        }
    }

    /// Path of a new temporary file, unique since the start.
    pub(super) fn temporary(&self) -> PathBuf {
        let number = self.temporary.fetch_add(1, Relaxed);
        Path::new(TEMP_DIR).join(number.to_string())
    }

    /// The same for an upload. It names the blob, so that a purge finds it.
    pub(super) fn temporary_for(&self, digest: &Digest) -> PathBuf {
        let number = self.temporary.fetch_add(1, Relaxed);
        Path::new(TEMP_DIR).join(format!("{number}-{}", name(digest)))
    }
}

/// Gives a synced file its name, durably. `staged` proves that its bytes hash to that
/// name; `exists` is the lock on it.
pub(super) fn publish(
    disk: &dyn Disk,
    from: &Path,
    staged: &Staged,
    exists: &mut bool,
) -> io::Result<()> {
    let digest = staged.digest();
    let folder = folder(digest.hash[0]);
    if !*exists {
        disk.create_dir(&folder)?;
        sync_folder(disk, Path::new(DIR))?;
        *exists = true;
    }
    let to = path(&digest);
    disk.rename(from, &to)?;
    // A rename is sure only when both folders are synced.
    let synced = sync_folder(disk, &folder).and_then(|()| sync_folder(disk, Path::new(TEMP_DIR)));
    synced.or_else(|error| match is_open_file_limit(&error) {
        // Nothing was synced in vain: it is as if nobody had tried.
        true => disk.rename(&to, from).map_err(sync_failed).and(Err(error)),
        false => Err(error),
    })
}

/// Syncs a folder. Opening it may fail for want of file handles, which is no failed
/// sync.
pub(super) fn sync_folder(disk: &dyn Disk, folder: &Path) -> io::Result<()> {
    disk.sync_dir(folder)
        .map_err(|error| match is_open_file_limit(&error) {
            true => error,
            false => sync_failed(error),
        })
}

pub(super) fn folder(first: u8) -> PathBuf {
    Path::new(DIR).join(format!("{first:02x}"))
}

/// Path of a large blob.
pub(super) fn path(digest: &Digest) -> PathBuf {
    folder(digest.hash[0]).join(name(digest))
}

/// Moves a damaged file into the quarantine folder; the oldest there are deleted.
pub(super) fn quarantine(disk: &dyn Disk, digest: &Digest) -> io::Result<()> {
    let folder = Path::new(QUARANTINE_DIR);
    let listed = disk.list(folder)?;
    let mut held: Vec<_> = listed.into_iter().map(|entry| entry.name).collect();
    held.sort_unstable();
    let number = held.last().and_then(|last| last.split_once('-'));
    let number = number.and_then(|(number, _)| u32::from_str_radix(number, 16).ok());
    let number = number.map_or(0, |number| number.saturating_add(1));
    let to = format!("{number:08x}-{}", name(digest));
    disk.rename(&path(digest), &folder.join(to))?;
    let mut old = held.iter().rev().skip(QUARANTINED_MAX - 1);
    old.try_for_each(|name| disk.remove(&folder.join(name)))
}

/// Parses the name of a large blob's file; `None` if it is none of ours.
pub(super) fn digest_of(name: &str) -> Result<Option<Digest>, UnknownFormat> {
    Ok(Digest::parse_key(name)?.filter(|digest| digest.size > SMALL_BLOB_BYTES))
}

/// Length of the file of a blob of `size` bytes; `None` if there is no such file.
pub(super) fn file_len(size: u64) -> Option<u64> {
    size.checked_add(trailer::len(size))
        .filter(|len| i64::try_from(*len).is_ok())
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
        let result = digest_of(&format!("{hash}-1048577-3-1-0"));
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
        assert_eq!(file_len(u64::MAX), None);
        assert_eq!(file_len(i64::MAX as u64), None);
    }
}
