//! An open sled database that can be dropped on a failed volume.

use std::{
    fs::{File, TryLockError},
    io, mem,
    path::Path,
    thread,
    time::Duration,
};

use weir_core::{disk::is_full, memory};

/// Size of sled's page cache. sled's actual memory use is several times this.
const CACHE_BYTES: usize = 32 << 20;

/// Pause between checks of whether a database is still locked.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Number of those checks, which take ten seconds in all, before sled reports the lock as an error.
const LOCK_POLLS: usize = 1_000;

/// See the [module](self). All methods block, and so does dropping it.
pub(super) struct SledHandle {
    db: sled::Db,
    /// sled's data file, used to detect a disk error before sled does.
    file: File,
}

impl SledHandle {
    /// Opens or creates the database in `dir`, and the directory itself.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let data_file = dir.join("db");
        wait_until_unlocked(&data_file)?;
        let db = sled::Config::new()
            .path(dir)
            .cache_capacity(memory::scaled(CACHE_BYTES) as u64)
            .flush_every_ms(Some(1_000))
            .open()?;
        let file = File::open(data_file)?;
        Ok(Self { db, file })
    }

    pub(super) fn tree(&self, name: &str) -> io::Result<sled::Tree> {
        Ok(self.db.open_tree(name)?)
    }

    /// Returns the size of the data file and of the large pages.
    pub(super) fn bytes(&self) -> io::Result<u64> {
        match self.db.size_on_disk() {
            Ok(bytes) => Ok(bytes),
            // sled has to open a directory, which fails at the open file limit.
            Err(_) => Ok(self.file.metadata()?.len()),
        }
    }

    /// Hands sled's buffered writes to the kernel, so that they survive the end of the process.
    pub(super) fn flush(&self) -> io::Result<()> {
        self.db.flush()?;
        Ok(())
    }
}

/// Waits for the threads of a dropped database, which hold its lock until their last job ends. sled
/// would fail to open the database in that time, and the caller would take that for damage.
fn wait_until_unlocked(data_file: &Path) -> io::Result<()> {
    // sled creates a missing file, and reports any other error itself.
    let Ok(file) = File::open(data_file) else {
        return Ok(());
    };
    for _ in 0..LOCK_POLLS {
        match file.try_lock() {
            Ok(()) => return file.unlock(),
            Err(TryLockError::WouldBlock) => thread::sleep(LOCK_POLL_INTERVAL),
            Err(TryLockError::Error(_)) => break,
        }
    }
    Ok(())
}

impl Drop for SledHandle {
    /// sled syncs when it is dropped, and panics if that fails. A node must survive the failure of
    /// its volume (guarantee P10), so sled is leaked in that case. On a full volume it is still
    /// closed, to free its space.
    fn drop(&mut self) {
        // sled logs a failure itself.
        let _ = self.db.flush();
        if let Err(error) = self.file.sync_all()
            && !is_full(&error)
        {
            tracing::warn!(%error, "cannot sync applied state; leaving its database open");
            mem::forget(self.db.clone());
        }
    }
}
