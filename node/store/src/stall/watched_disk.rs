//! A disk whose changes are registered with a [`StallDetector`] while they run.

use std::{io, path::Path, sync::Arc};

use weir_core::disk::{DirEntry, Disk, DiskFile};

use super::StallDetector;

/// A disk wrapper that reports pending writes to the stall detector; see the [module](self). Reads
/// are not watched. Volume queries are watched like writes: the store makes them every few seconds,
/// so they reveal an idle network mount that hangs.
pub(crate) struct WatchedDisk {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) detector: Arc<StallDetector>,
}

struct WatchedFile {
    file: Arc<dyn DiskFile>,
    detector: Arc<StallDetector>,
}

impl WatchedDisk {
    fn watched(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let detector = self.detector.clone();
        Arc::new(WatchedFile { file, detector })
    }
}

impl Disk for WatchedDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(path).map(|file| self.watched(file))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.detector
            .write(|| self.disk.create(path))
            .map(|file| self.watched(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.detector.write(|| self.disk.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.detector.write(|| self.disk.remove(path))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.detector.write(|| self.disk.create_dir(path))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.detector.write(|| self.disk.remove_dir(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        self.disk.list(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.detector.write(|| self.disk.sync_dir(dir))
    }

    fn total_bytes(&self) -> io::Result<u64> {
        self.detector.write(|| self.disk.total_bytes())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.detector.write(|| self.disk.free_bytes())
    }

    fn free_files(&self) -> io::Result<u64> {
        self.detector.write(|| self.disk.free_files())
    }

    fn release_reserve(&self) -> bool {
        self.detector.write(|| self.disk.release_reserve())
    }

    fn check_root(&self) -> io::Result<()> {
        self.detector.write(|| self.disk.check_root())
    }
}

impl DiskFile for WatchedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> bool {
        self.file.read_cached(buffer, offset)
    }

    fn prefetch(&self, offset: u64, len: u64) {
        self.file.prefetch(offset, len);
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.detector.write(|| self.file.write_at(data, offset))
    }

    fn write_parts_at(&self, parts: &[io::IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.detector
            .write(|| self.file.write_parts_at(parts, offset))
    }

    fn sync(&self) -> io::Result<()> {
        self.detector.sync(|| self.file.sync())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.detector.write(|| self.file.allocate(len))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.detector.write(|| self.file.set_len(len))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn id(&self) -> io::Result<(u64, u64)> {
        self.file.id()
    }

    fn uncache(&self, offset: u64, len: u64) {
        self.file.uncache(offset, len);
    }
}
