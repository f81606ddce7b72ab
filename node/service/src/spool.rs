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
use weir_core::task::spawn_blocking;

/// Limit of all temporary files of a node together.
pub(crate) const SPOOL_BYTES: u64 = 8 << 30;

/// Free space that temporary files leave on the volume.
const RESERVE_BYTES: u64 = 512 << 20;

/// Creates temporary files in one directory. Clones share the limit.
#[derive(Clone)]
pub struct Spool {
    directory: Arc<Path>,
    used: Arc<AtomicU64>,
}

/// A temporary file, which one task appends to and any number read.
pub struct SpoolFile {
    file: Arc<File>,
    len: AtomicU64,
    /// Bytes that count against the limit even before they are appended.
    reserved: u64,
    used: Arc<AtomicU64>,
}

/// In the system's directory for temporary files.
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
        }
    }

    pub async fn create(&self) -> io::Result<SpoolFile> {
        self.create_reserved(0).await
    }

    /// Creates a file whose final size is known. Fails at once with
    /// [`io::ErrorKind::StorageFull`] if it would not fit.
    pub(crate) async fn create_reserved(&self, len: u64) -> io::Result<SpoolFile> {
        let (directory, used) = (Arc::clone(&self.directory), Arc::clone(&self.used));
        let create = move || {
            let file = SpoolFile {
                file: Arc::new(tempfile::tempfile_in(directory)?),
                len: AtomicU64::new(0),
                reserved: len.min(SPOOL_BYTES + 1),
                used,
            };
            let used = file.used.fetch_add(file.reserved, Relaxed) + file.reserved;
            if len > 0 {
                check_space(&file.file, used, len)?;
            }
            Ok(file)
        };
        spawn_blocking(create).await?
    }
}

impl SpoolFile {
    /// Appends bytes. Fails with [`io::ErrorKind::StorageFull`] at a limit; after any error, the
    /// file is useless.
    pub async fn append(&self, bytes: Bytes) -> io::Result<()> {
        let len = bytes.len() as u64;
        let offset = self.len.fetch_add(len, Relaxed);
        let growth = (offset + len).saturating_sub(offset.max(self.reserved));
        let used = self.used.fetch_add(growth, Relaxed) + growth;
        // Reserved bytes were within the limit when the file was created.
        let used = if growth > 0 { used } else { 0 };
        let file = Arc::clone(&self.file);
        let write = move || {
            check_space(&file, used, len)?;
            file.write_all_at(&bytes, offset)
        };
        spawn_blocking(write).await?
    }

    /// Reads bytes that were appended before.
    pub async fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let file = Arc::clone(&self.file);
        let read = move || {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset)?;
            Ok(bytes.into())
        };
        spawn_blocking(read).await?
    }
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        let counted = self.reserved.max(*self.len.get_mut());
        self.used.fetch_sub(counted, Relaxed);
    }
}

/// Checks that all files together may have `used` bytes, and that the volume can take `len` more.
fn check_space(file: &File, used: u64, len: u64) -> io::Result<()> {
    let volume = rustix::fs::fstatvfs(file)?;
    let free = volume.f_bavail.saturating_mul(volume.f_frsize);
    if used > SPOOL_BYTES || free.saturating_sub(len) < RESERVE_BYTES {
        let problem = "no space is left for temporary files";
        return Err(io::Error::new(io::ErrorKind::StorageFull, problem));
    }
    Ok(())
}
