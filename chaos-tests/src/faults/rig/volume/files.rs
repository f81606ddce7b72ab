//! File-level faults of a volume: a full disk, and flipped or overwritten bytes.

use std::{
    fs::{self, File},
    io::ErrorKind,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use rustix::{
    fs::{FallocateFlags, fallocate, statvfs},
    io::Errno,
};

use super::Volume;

/// Maximum number of files that [`Volume::fill_inodes`] creates. It is far above the inode count of
/// any volume.
const MAX_INODES: u64 = 4_000_000;

impl Volume {
    /// Uses up all free space except `spare` bytes, with a ballast file.
    pub fn fill(&self, spare: u64) -> Result<()> {
        self.ensure_mounted()?;
        let file = File::create(self.outside().join(".ballast"))?;
        let mut offset = file.metadata()?.len();
        let mut step: u64 = 64 << 20;
        loop {
            let free = statvfs(self.outside())?;
            let free = free.f_bavail * free.f_frsize;
            if free <= spare {
                return Ok(());
            }
            let length = step.min(free - spare);
            match allocate(&file, offset, length) {
                Ok(()) => offset += length,
                // The file system needs some blocks for itself.
                Err(Errno::NOSPC) if step > 4096 => step /= 2,
                Err(Errno::NOSPC) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Uses up all inodes with empty files.
    pub fn fill_inodes(&self) -> Result<()> {
        self.ensure_mounted()?;
        let dir = self.outside().join(".inodes");
        fs::create_dir_all(&dir)?;
        for number in 0..MAX_INODES {
            match File::create(dir.join(number.to_string())) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        bail!("{} does not run out of inodes", self.mount.display())
    }

    /// Frees the space and inodes that [`fill`](Self::fill) and [`fill_inodes`](Self::fill_inodes)
    /// used.
    pub fn remove_ballast(&self) -> Result<()> {
        self.ensure_mounted()?;
        for name in [".ballast", ".inodes"] {
            let path = self.outside().join(name);
            let removed = if path.is_dir() {
                fs::remove_dir_all(&path)
            } else {
                fs::remove_file(&path)
            };
            match removed {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }

    /// Inverts `count` bytes of a file at `offset`. Paths are relative to the
    /// volume.
    pub fn flip(&self, path: &Path, offset: u64, count: usize) -> Result<()> {
        self.ensure_mounted()?;
        let path = self.outside().join(path);
        let file = File::options().read(true).write(true).open(&path)?;
        let mut bytes = vec![0; count];
        file.read_exact_at(&mut bytes, offset)
            .with_context(|| format!("{count} bytes at {offset} of {}", path.display()))?;
        for byte in &mut bytes {
            *byte = !*byte;
        }
        file.write_all_at(&bytes, offset)?;
        Ok(file.sync_all()?)
    }

    /// Writes `bytes` to a file at `offset`, which may be past its end.
    pub(crate) fn overwrite(&self, path: &Path, offset: u64, bytes: &[u8]) -> Result<()> {
        self.ensure_mounted()?;
        let path = self.outside().join(path);
        let file = File::options().write(true).open(path)?;
        file.write_all_at(bytes, offset)?;
        Ok(file.sync_all()?)
    }

    /// Truncates a file to `length`.
    pub fn truncate(&self, path: &Path, length: u64) -> Result<()> {
        self.ensure_mounted()?;
        let file = File::options()
            .write(true)
            .open(self.outside().join(path))?;
        file.set_len(length)?;
        Ok(file.sync_all()?)
    }

    /// Returns `true` if a file that [`files`](Self::files) listed is now missing or shorter, as it
    /// is after the node has compressed it.
    pub(crate) fn has_shrunk(&self, path: &Path, length: u64) -> bool {
        !fs::metadata(self.outside().join(path)).is_ok_and(|now| now.len() >= length)
    }

    /// Returns the files below a directory with their sizes, sorted by path. Paths are relative to
    /// the volume.
    pub fn files(&self, below: &Path) -> Result<Vec<(PathBuf, u64)>> {
        let root = self.outside();
        let mut found = Vec::new();
        let mut open = vec![root.join(below)];
        while let Some(dir) = open.pop() {
            let is_top = dir == root.join(below);
            let entries = match fs::read_dir(&dir) {
                // A running node replaces the directory of its database.
                Err(error) if error.kind() == ErrorKind::NotFound && !is_top => continue,
                entries => entries.with_context(|| format!("{}", dir.display()))?,
            };
            for entry in entries {
                let entry = entry?;
                let data = match entry.metadata() {
                    // A running node removes files.
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    data => data?,
                };
                if data.is_dir() {
                    open.push(entry.path());
                } else {
                    found.push((entry.path().strip_prefix(&root)?.to_owned(), data.len()));
                }
            }
        }
        found.sort();
        Ok(found)
    }
}

/// Allocates space in a file. Writes zeros if the file system does not support `fallocate`.
fn allocate(file: &File, offset: u64, length: u64) -> rustix::io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), offset, length) {
        Err(Errno::OPNOTSUPP) => {
            let zeros = vec![0; length as usize];
            let written = file.write_all_at(&zeros, offset);
            let written = written.and_then(|()| file.sync_all());
            written.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
        }
        result => result,
    }
}
