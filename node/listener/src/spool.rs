//! Temporary files for data that is too large for memory and is not a blob yet.
//!
//! The files have no names, so a crash leaves nothing behind.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures::FutureExt;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
};
use weir_core::{
    disk::open_files::OpenFiles,
    shortage::{self, Resource},
    task::{spawn, spawn_blocking},
};

/// Maximum total size of a node's temporary files.
pub(crate) const SPOOL_BYTES: u64 = 8 << 30;

/// The free space that temporary files must leave on the volume. On a small volume, they leave a
/// twentieth of it instead.
const RESERVE_BYTES: u64 = 512 << 20;

/// The number of inodes that the temporary files of clients must leave free. It is more than the
/// store leaves.
const RESERVE_INODES: u64 = 64;

/// Limits the threads that do I/O on temporary files. Each costs about a megabyte in the allocator,
/// so a thousand slow clients would otherwise use all of the node's memory.
static THREADS: Semaphore = Semaphore::const_new(8);

/// Creates temporary files in one directory. Clones share the size limit.
#[derive(Clone)]
pub struct Spool {
    directory: Arc<Path>,
    used: Arc<AtomicU64>,
    /// Limits the number of open temporary files for slow clients.
    client_files: Arc<Semaphore>,
}

/// A temporary file that one task appends to and any number of tasks read.
pub struct SpoolFile {
    /// The open file. It is taken out only on drop.
    file: Option<Arc<File>>,
    len: AtomicU64,
    /// The number of bytes that count against the limit even before they are appended.
    reserved: u64,
    used: Arc<AtomicU64>,
    _descriptor: Option<OwnedSemaphorePermit>,
}

/// Creates a spool in the system's temporary directory.
impl Default for Spool {
    fn default() -> Self {
        Self::new(std::env::temp_dir())
    }
}

impl Spool {
    pub fn new(directory: PathBuf) -> Self {
        Self {
            directory: directory.into(),
            used: Arc::default(),
            client_files: Arc::new(Semaphore::new(OpenFiles::of_process().temporary())),
        }
    }

    pub async fn create(&self) -> io::Result<SpoolFile> {
        self.create_reserved(0).await
    }

    /// Creates a file for a slow client, of which there may be thousands.
    pub(crate) async fn create_for_client(&self) -> io::Result<SpoolFile> {
        let Ok(descriptor) = Arc::clone(&self.client_files).try_acquire_owned() else {
            shortage::note(Resource::OpenFiles);
            return Err(io::Error::other("too many temporary files are open"));
        };
        let directory = Arc::clone(&self.directory);
        let volume = on_disk(move || rustix::fs::statvfs(&*directory)).await??;
        if volume.f_files > 0 && volume.f_favail < RESERVE_INODES {
            return Err(no_space());
        }
        let mut file = self.create().await?;
        file._descriptor = Some(descriptor);
        Ok(file)
    }

    /// Creates a file whose final size is known. Fails immediately with
    /// [`io::ErrorKind::StorageFull`] if it would not fit.
    pub async fn create_reserved(&self, len: u64) -> io::Result<SpoolFile> {
        let directory = Arc::clone(&self.directory);
        let used = Arc::clone(&self.used);
        let create = move || {
            let created = Arc::new(tempfile::tempfile_in(directory)?);
            let file = SpoolFile {
                file: Some(Arc::clone(&created)),
                _descriptor: None,
                len: AtomicU64::new(0),
                reserved: len.min(SPOOL_BYTES + 1),
                used,
            };
            let used = file.used.fetch_add(file.reserved, Relaxed) + file.reserved;
            if len > 0 {
                check_space(&created, used, len)?;
            }
            Ok(file)
        };
        on_disk(create).await?
    }
}

impl SpoolFile {
    /// Returns the offset at which the next bytes will be appended.
    pub(crate) fn end(&self) -> u64 {
        self.len.load(Relaxed)
    }

    fn file(&self) -> io::Result<Arc<File>> {
        self.file
            .clone()
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Appends bytes. Fails with [`io::ErrorKind::StorageFull`] if a limit is reached. After any
    /// error, the file is unusable.
    pub async fn append(&self, bytes: Bytes) -> io::Result<()> {
        let len = bytes.len() as u64;
        let offset = self.len.fetch_add(len, Relaxed);
        let growth = (offset + len).saturating_sub(offset.max(self.reserved));
        let used = self.used.fetch_add(growth, Relaxed) + growth;
        // Reserved bytes were within the limit when the file was created.
        let used = if growth > 0 { used } else { 0 };
        let file = self.file()?;
        let write = move || {
            check_space(&file, used, len)?;
            file.write_all_at(&bytes, offset)
        };
        on_disk(write).await?
    }

    /// Reads bytes that were appended before.
    pub async fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let file = self.file()?;
        let read = move || {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset)?;
            Ok(bytes.into())
        };
        on_disk(read).await?
    }
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        let counted = self.reserved.max(*self.len.get_mut());
        self.used.fetch_sub(counted, Relaxed);
        // Closing the file frees its blocks, which can be slow.
        if let Some(file) = self.file.take().filter(|_| Handle::try_current().is_ok()) {
            spawn(on_disk(move || drop(file)).map(drop));
        }
    }
}

/// Runs file I/O on a blocking thread, within the limit of [`THREADS`].
async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let permit = THREADS.acquire().await;
    let work = move || {
        let _permit = permit;
        work()
    };
    Ok(spawn_blocking(work).await?)
}

/// Checks that the total size `used` is within the limit, and that the volume has space for `len`
/// more bytes.
fn check_space(file: &File, used: u64, len: u64) -> io::Result<()> {
    let volume = rustix::fs::fstatvfs(file)?;
    let free = volume.f_bavail.saturating_mul(volume.f_frsize);
    let reserve = RESERVE_BYTES.min(volume.f_blocks.saturating_mul(volume.f_frsize) / 20);
    if used > SPOOL_BYTES || free.saturating_sub(len) < reserve {
        Err(no_space())
    } else {
        Ok(())
    }
}

fn no_space() -> io::Error {
    shortage::note(Resource::TemporaryFiles);
    io::Error::new(
        io::ErrorKind::StorageFull,
        "no space is left for temporary files",
    )
}
