//! The temporary file into which a segment or a large blob is rewritten.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use weir_core::{
    Error,
    disk::{DiskFile, is_shortage},
};

use crate::{
    files::{FileNames, TEMP_DIR, sync_directory},
    volume::Volume,
};

/// The number of bytes that are buffered before a write.
const WRITE_BYTES: usize = 256 << 10;

/// The number of bytes written between syncs, so that an upload's sync never waits behind a long
/// one.
const SYNC_BYTES: u64 = 8 << 20;

/// A file that is written from start to end. It is removed when dropped, unless it was renamed.
///
/// The file is synced regardless of the store's durability setting, because it replaces blobs that
/// may have been on disk for a long time.
pub(crate) struct Output<'a> {
    volume: &'a Volume,
    pub(crate) file: Arc<dyn DiskFile>,
    /// The temporary path, or `None` once the file has been renamed.
    path: Option<PathBuf>,
    buffer: Vec<u8>,
    written: u64,
    synced: u64,
}

impl<'a> Output<'a> {
    pub(crate) fn create(volume: &'a Volume, names: &FileNames) -> Result<Self, Error> {
        let path = names.temporary();
        volume.check_root()?;
        let file = volume.disk.create(&path);
        Ok(Self {
            volume,
            file: file.map_err(|error| failed(volume, &error))?,
            path: Some(path),
            buffer: Vec::new(),
            written: 0,
            synced: 0,
        })
    }

    pub(crate) fn len(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.buffer.extend_from_slice(bytes);
        if self.len() - self.synced >= SYNC_BYTES {
            self.sync()
        } else if self.buffer.len() >= WRITE_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Overwrites bytes that have already been flushed.
    pub(crate) fn overwrite(&self, bytes: &[u8], offset: u64) -> Result<(), Error> {
        let written = self.file.write_at(bytes, offset);
        written.map_err(|error| failed(self.volume, &error))
    }

    pub(crate) fn flush(&mut self) -> Result<(), Error> {
        if !self.buffer.is_empty() {
            self.overwrite(&self.buffer, self.written)?;
            self.written = self.len();
            self.buffer.clear();
        }
        Ok(())
    }

    pub(crate) fn sync(&mut self) -> Result<(), Error> {
        self.flush()?;
        self.synced = self.written;
        let synced = self.file.sync();
        synced.map_err(|error| failed(self.volume, &error))
    }

    /// Renames the synced file to `to`, replacing any existing file.
    pub(crate) fn rename(&mut self, to: &Path) -> Result<(), Error> {
        self.volume.check_writable()?;
        if let Some(path) = &self.path {
            let renamed = self.volume.disk.rename(path, to);
            renamed.map_err(|error| failed(self.volume, &error))?;
        }
        self.path = None;
        Ok(())
    }

    /// Makes the rename into `directory` durable.
    pub(crate) fn sync_rename(&self, directory: &Path) -> Result<(), Error> {
        let sync = |directory| sync_directory(&*self.volume.disk, directory);
        let synced = sync(directory).and_then(|()| sync(Path::new(TEMP_DIR)));
        synced.map_err(|error| failed(self.volume, &error))
    }
}

impl Drop for Output<'_> {
    fn drop(&mut self) {
        // On a fenced volume, the file stays until the next start.
        if let Some(path) = &self.path
            && self.volume.fenced().is_none()
        {
            // A purge relies on the removal, so a failure fences the volume.
            let _ = self
                .volume
                .remove_file(path, "cannot remove a temporary file");
        }
    }
}

/// Converts a write error. A shortage of resources only aborts this rewrite, and is not reported as
/// a rejected upload. Any other error fences the volume.
fn failed(volume: &Volume, error: &io::Error) -> Error {
    let doing = "cannot rewrite blobs";
    if is_shortage(error) {
        Error::Exhausted(format!("{doing}: {error}"))
    } else {
        volume.fence(doing, error)
    }
}
