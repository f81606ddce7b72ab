//! Reserved disk space, so that Raft can still write when the disk is full.
//!
//! ```text
//!   reserve  ┌────────┬────────┬────────┬────────┐   a file without data,
//!            │  step  │  step  │  step  │  step  │   fully preallocated
//!            └────────┴────────┴────────┴────────┘
//!                                        ◄─ released, one at a time, when a
//!                                           write finds the disk full; then the
//!                                           write is tried again
//! ```
//!
//! [`ReservedDisk`] sits between a journal and its disk. It lets Raft vote, remove a node and
//! commit deletions even when blobs or another program have filled the volume. Only writes are
//! retried, with the same offset and bytes. Syncs are never retried.
//!
//! Inodes are reserved likewise, as empty files in `spare/`.
//!
//! Limitations: a file system that reports a full disk only on sync (network and copy-on-write file
//! systems) still fails then, as it would without a reserve. Other programs may also take the
//! released space, which is why it is released in steps.

use std::{
    io::{self, ErrorKind},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;

use weir_core::{
    disk::{DirEntry, Disk, DiskFile, is_full, is_open_file_limit},
    shortage::{self, Resource},
};

/// Number of bytes released at a time. This is twice the zero padding that a journal writes ahead,
/// so one step is enough for it to continue.
const STEP_BYTES: u64 = 8 << 20;

/// Pause between attempts to open a file while the process is at its open file limit.
const OPEN_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Name of the reserve file, in the root directory of the disk.
pub const FILE: &str = "reserve";

/// Directory of the empty files that reserve inodes. `SPARE_INODES` of them are enough for all
/// files that a node creates at startup.
const SPARE_DIR: &str = "spare";
const SPARE_INODES: u64 = 8;

/// A disk wrapper that reserves space, and releases it when a write finds the disk full.
#[derive(Clone)]
pub struct ReservedDisk {
    reserve: Arc<Reserve>,
}

struct Reserve {
    disk: Arc<dyn Disk>,
    full_bytes: u64,
    /// The reserve file. The blocking mutex is held only while the file is resized, which is rare.
    file: Mutex<Arc<dyn DiskFile>>,
    /// Length of the reserve file. It is written with `file` locked but read without the lock, so
    /// that a status report does not wait for a hung disk.
    bytes: AtomicU64,
}

impl ReservedDisk {
    /// Default size of the reserve, which is released in four steps.
    pub const DEFAULT_BYTES: u64 = 4 * STEP_BYTES;

    /// Reserves `full_bytes` on a disk, if there is enough free space. If the disk is almost full,
    /// releases one step immediately so that the node can start. This call blocks.
    pub fn open(disk: Arc<dyn Disk>, full_bytes: u64) -> io::Result<Self> {
        // A starting node also creates files that bypass this wrapper.
        while disk.free_files()? < SPARE_INODES && release_inode(&*disk) {}
        let file = match disk.open(Path::new(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => disk.create(Path::new(FILE))?,
            opened => opened?,
        };
        let bytes = file.len()?.min(full_bytes);
        let this = Self {
            reserve: Arc::new(Reserve {
                disk,
                full_bytes,
                file: Mutex::new(file),
                bytes: AtomicU64::new(bytes),
            }),
        };
        this.refill();
        // A starting node also makes writes that bypass this wrapper.
        if this.free_bytes()? < STEP_BYTES {
            this.reserve.release_step();
        }
        let missing_bytes = this.lacking();
        if missing_bytes > 0 {
            tracing::warn!(
                missing_bytes,
                "the disk has too little free space for raft's whole reserve"
            );
        }
        Ok(this)
    }

    /// Returns the number of bytes missing from the reserve, because they were released or never
    /// allocated.
    #[must_use]
    pub fn lacking(&self) -> u64 {
        self.reserve.full_bytes - self.reserve.bytes.load(Relaxed)
    }

    /// Restores the reserve to its full size, provided that at least another full reserve would
    /// remain free. Call this periodically. This call blocks.
    pub fn refill(&self) {
        let Reserve {
            disk,
            full_bytes,
            bytes,
            ..
        } = &*self.reserve;
        if let Err(error) = reserve_inodes(&**disk) {
            tracing::debug!(%error, "cannot reserve spare inodes yet");
        }
        let file = self.reserve.file.lock();
        let lacking = self.lacking();
        let free = disk.free_bytes().unwrap_or(0);
        if lacking == 0 || free < lacking + full_bytes {
            return;
        }
        match file.allocate(*full_bytes) {
            Ok(()) => {
                bytes.store(*full_bytes, Relaxed);
                tracing::info!(bytes = full_bytes, "raft's disk space is reserved");
            }
            Err(error) => {
                tracing::debug!(%error, "no free space for the reserve yet");
                // Releases the bytes that a failed attempt took.
                let _ = file.set_len(bytes.load(Relaxed));
            }
        }
    }
}

/// Creates the spare inodes that are missing, if the volume has a limit and is not near it.
fn reserve_inodes(disk: &dyn Disk) -> io::Result<()> {
    if !(2 * SPARE_INODES..u64::MAX).contains(&disk.free_files()?) {
        return Ok(());
    }
    let directory = Path::new(SPARE_DIR);
    disk.create_dir(directory)?;
    let present = disk.list(directory)?;
    let names = (0..SPARE_INODES).map(|number| number.to_string());
    let mut missing = names.filter(|name| present.iter().all(|entry| entry.name != *name));
    missing.try_for_each(|name| disk.create(&directory.join(name)).map(drop))
}

/// Deletes one spare file to free its inode. Returns `false` if none is left.
fn release_inode(disk: &dyn Disk) -> bool {
    let directory = Path::new(SPARE_DIR);
    let spare = disk.list(directory).unwrap_or_default().pop();
    spare.is_some_and(|entry| disk.remove(&directory.join(entry.name)).is_ok())
}

impl Reserve {
    /// Shrinks the reserve by one step. Returns `false` if nothing could be released.
    fn release_step(&self) -> bool {
        let file = self.file.lock();
        let bytes = self.bytes.load(Relaxed);
        let left = bytes.saturating_sub(STEP_BYTES);
        if bytes == 0 || file.set_len(left).is_err() {
            return false;
        }
        // Some file systems make freed space available only after a sync. The file's content is
        // irrelevant, so errors are ignored.
        let _ = file.sync();
        self.bytes.store(left, Relaxed);
        tracing::warn!(
            left,
            "the disk is full; raft continues with its reserved space"
        );
        true
    }

    /// Runs `operation`. While it fails because the disk is full, releases a step of the reserve
    /// and retries.
    fn retry_while_full<T>(&self, operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            match retry_open_limit(&operation) {
                Err(error) if is_full(&error) && self.release_step() => {}
                outcome => return outcome,
            }
        }
    }
}

/// Retries `operation` for as long as the process is at its open file limit. Writes are delayed in
/// the meantime, which clients see as a slow node. Returning the error instead would fence the
/// journal until the next restart.
fn retry_open_limit<T>(operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let mut warned = false;
    loop {
        match operation() {
            Err(error) if is_open_file_limit(&error) => {
                shortage::note(Resource::OpenFiles);
                if !warned {
                    tracing::warn!(%error, "too many open files; raft waits until it can open another");
                    warned = true;
                }
                std::thread::sleep(OPEN_RETRY_PAUSE);
            }
            outcome => return outcome,
        }
    }
}

struct ReservedFile {
    file: Arc<dyn DiskFile>,
    reserve: Arc<Reserve>,
}

impl ReservedDisk {
    fn file(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let reserve = Arc::clone(&self.reserve);
        Arc::new(ReservedFile { file, reserve })
    }
}

impl Disk for ReservedDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let opened = retry_open_limit(|| self.reserve.disk.open(path));
        opened.map(|file| self.file(file))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let disk = &self.reserve.disk;
        // Releasing bytes does not help if the volume is out of inodes.
        let created = match disk.free_files() {
            Ok(0) => {
                release_inode(&**disk);
                retry_open_limit(|| disk.create(path))
            }
            _ => self.reserve.retry_while_full(|| disk.create(path)),
        };
        created.map(|file| self.file(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.reserve
            .retry_while_full(|| self.reserve.disk.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.reserve.disk.remove(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.reserve
            .retry_while_full(|| self.reserve.disk.create_dir(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        retry_open_limit(|| self.reserve.disk.list(dir))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        retry_open_limit(|| self.reserve.disk.sync_dir(dir))
    }

    fn total_bytes(&self) -> io::Result<u64> {
        self.reserve.disk.total_bytes()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.reserve.disk.free_bytes()
    }

    fn free_files(&self) -> io::Result<u64> {
        self.reserve.disk.free_files()
    }

    fn release_reserve(&self) -> bool {
        self.reserve.release_step()
    }
}

impl DiskFile for ReservedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> bool {
        self.file.read_cached(buffer, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.reserve
            .retry_while_full(|| self.file.write_at(data, offset))
    }

    fn write_parts_at(&self, parts: &[io::IoSlice<'_>], offset: u64) -> io::Result<()> {
        let write = || self.file.write_parts_at(parts, offset);
        self.reserve.retry_while_full(write)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.reserve.retry_while_full(|| self.file.allocate(len))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.reserve.retry_while_full(|| self.file.set_len(len))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn id(&self) -> io::Result<(u64, u64)> {
        self.file.id()
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU8;

    use tokio::sync::oneshot;

    use super::*;
    use crate::{Journal, JournalConfig, Record};
    use weir_core::testing::SimDisk;

    const FULL: u64 = ReservedDisk::DEFAULT_BYTES;

    async fn append(journal: &Journal, bytes: usize) -> bool {
        let (sender, written) = oneshot::channel();
        let record = Record {
            kind: NonZeroU8::MIN,
            payload: vec![7; bytes],
        };
        let done = Box::new(move |outcome: Result<_, _>| {
            let _ = sender.send(outcome.is_ok());
        });
        journal.append(vec![record], done).await.is_ok() && written.await.unwrap_or(false)
    }

    mod slow {
        use super::*;

        #[tokio::test]
        #[ignore = "slow"]
        async fn a_journal_goes_on_when_the_disk_is_full_and_takes_its_room_back() {
            let disk = SimDisk::new();
            disk.set_capacity(3 * FULL);
            let reserved = ReservedDisk::open(Arc::new(disk.clone()), FULL).unwrap();
            assert_eq!(reserved.lacking(), 0);
            let config = JournalConfig {
                dir: "log".into(),
                segment_bytes: 1 << 20,
            };
            let open = || {
                Journal::open(
                    Arc::new(reserved.clone()),
                    config.clone(),
                    &mut |_, _, _| Ok(()),
                )
            };
            let journal = open().unwrap();
            assert!(append(&journal, 1_000).await);
            // Something else fills the disk to the last byte.
            let blobs = disk.create(Path::new("blobs")).unwrap();
            blobs.allocate(disk.free_bytes().unwrap()).unwrap();
            for _ in 0..12 {
                assert!(append(&journal, 1 << 20).await, "it is fenced");
            }
            let lacking = reserved.lacking();
            assert!(lacking > 0 && lacking < FULL, "{lacking} bytes released");
            reserved.refill();
            assert_eq!(reserved.lacking(), lacking, "there is no free space yet");
            // Once space is free again the reserve is refilled, and it survives a restart.
            blobs.set_len(0).unwrap();
            reserved.refill();
            assert_eq!(reserved.lacking(), 0);
            drop(journal);
            assert!(append(&open().unwrap(), 10).await);
            let again = ReservedDisk::open(Arc::new(disk.clone()), FULL).unwrap();
            assert_eq!(again.lacking(), 0);
            // Starting on a full disk releases some space.
            blobs.allocate(disk.free_bytes().unwrap()).unwrap();
            let full = ReservedDisk::open(Arc::new(disk.clone()), FULL).unwrap();
            assert_eq!(full.lacking(), STEP_BYTES);
            assert_eq!(disk.free_bytes().unwrap(), STEP_BYTES);
        }

        #[test]
        #[ignore = "slow"]
        fn what_cannot_be_opened_for_want_of_files_is_opened_when_there_are_some() {
            let too_many = rustix::io::Errno::MFILE.raw_os_error();
            let tries = std::cell::Cell::new(0);
            let opened = retry_open_limit(|| match tries.replace(tries.get() + 1) {
                0..3 => Err(io::Error::from_raw_os_error(too_many)),
                number => Ok(number),
            });
            assert_eq!(opened.unwrap(), 3);
            // Other failures, especially failed syncs, are not retried.
            tries.set(0);
            let failed: io::Result<()> = retry_open_limit(|| {
                tries.set(tries.get() + 1);
                Err(rustix::io::Errno::IO.into())
            });
            assert!(failed.is_err());
            assert_eq!(tries.get(), 1);
        }

        #[test]
        #[ignore = "slow"]
        fn nothing_is_given_up_for_a_file_that_has_no_inode() {
            let disk = SimDisk::new();
            let reserved = ReservedDisk::open(Arc::new(disk.clone()), FULL).unwrap();
            disk.set_files_max(0);
            let created = reserved.create(Path::new("another"));
            assert!(created.is_err_and(|error| is_full(&error)));
            assert_eq!(reserved.lacking(), 0);
        }

        #[tokio::test]
        #[ignore = "slow"]
        async fn past_the_reserve_the_journal_is_fenced() {
            let disk = SimDisk::new();
            disk.set_capacity(3 * FULL);
            let reserved = ReservedDisk::open(Arc::new(disk.clone()), FULL).unwrap();
            let config = JournalConfig::new("log");
            let journal =
                Journal::open(Arc::new(reserved.clone()), config, &mut |_, _, _| Ok(())).unwrap();
            let blobs = disk.create(Path::new("blobs")).unwrap();
            blobs.allocate(disk.free_bytes().unwrap()).unwrap();
            let mut written = 0;
            while append(&journal, 1 << 20).await {
                written += 1;
                assert!(written < 100);
            }
            assert_eq!(reserved.lacking(), FULL);
            assert!(written > 20, "only {written} MiB of the reserve were used");
        }
    }
}
