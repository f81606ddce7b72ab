//! A view of a disk that discards every change.
//!
//! This lets an offline check open files with the node's own startup code and find the same
//! problems, without crash recovery modifying the disk.

use std::{io, path::Path, sync::Arc};

use weir_core::disk::{DirEntry, Disk, DiskFile};

/// A read-only wrapper around a disk. Writes succeed but have no effect, even on later reads.
pub struct DryRun(pub Arc<dyn Disk>);

/// A file of the underlying disk, or `None` for a newly created file, which reads as empty.
struct DryRunFile(Option<Arc<dyn DiskFile>>);

impl Disk for DryRun {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(DryRunFile(Some(self.0.open(path)?))))
    }

    fn create(&self, _: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(DryRunFile(None)))
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Lists a directory. A missing one counts as empty, since its creation was discarded.
    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        match self.0.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            listed => listed,
        }
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn total_bytes(&self) -> io::Result<u64> {
        self.0.total_bytes()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.0.free_bytes()
    }

    fn free_files(&self) -> io::Result<u64> {
        self.0.free_files()
    }
}

impl DiskFile for DryRunFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let file = self.0.as_ref();
        file.map_or(Ok(0), |file| file.read_at(buffer, offset))
    }

    fn read_cached(&self, _: &mut [u8], _: u64) -> bool {
        false
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Ok(())
    }

    fn write_parts_at(&self, _: &[io::IoSlice<'_>], _: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.0.as_ref().map_or(Ok(0), |file| file.len())
    }

    fn id(&self) -> io::Result<(u64, u64)> {
        let file = self.0.as_ref().ok_or(io::ErrorKind::NotFound)?;
        file.id()
    }
}
