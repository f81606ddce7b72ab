//! Disk interface: a directory of files, real or simulated.
//!
//! Everything that must survive a crash is written through [`Disk`]. The same code then runs on the
//! real disk ([`RealDisk`]) and, in tests, on an in-memory disk that records every operation and
//! can simulate a power cut after any of them. All calls block, so callers must keep them off the
//! async threads.
//!
//! The durability guarantees are only those of POSIX:
//!
//! - Bytes written to a file are durable only after [`DiskFile::sync`].
//! - Creating, renaming or removing a file is durable only after [`Disk::sync_dir`] on its
//!   directory (on both directories, for a move).
//! - After a failed sync the file's content is unknown, and the sync must not be retried, because
//!   the kernel forgets which pages were lost.
//!
//! Paths are relative to the root of the disk.

pub mod open_files;

use std::{
    fs, io,
    os::{
        fd::OwnedFd,
        unix::fs::{FileExt, MetadataExt},
    },
    path::{Path, PathBuf},
    sync::{Arc, Once},
};

use rustix::{
    fs::{Advice, AtFlags, Dir, FileType, Mode, OFlags},
    io::{Errno, ReadWriteFlags},
};

/// Blocking file operations within one root directory.
pub trait Disk: Send + Sync + 'static {
    /// Opens an existing file to read and write it.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Creates a file, which must not exist yet.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file, replacing any existing file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Creates a directory and any missing parents. Succeeds if the directory already exists.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory if it is empty.
    fn remove_dir(&self, _path: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Lists the files in a directory, without subdirectories and in no particular order. Fails
    /// with [`io::ErrorKind::NotFound`] if the directory is missing.
    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;

    /// Makes creations, renames and removals in a directory durable. Any directory other than the
    /// root has to be opened first, which can fail at the open file limit.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the size of the underlying volume.
    fn total_bytes(&self) -> io::Result<u64>;

    /// Returns the number of bytes that can still be written to the underlying volume.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Returns the number of free inodes on the underlying volume, regardless of free space, or
    /// [`u64::MAX`] if the volume has no such limit.
    fn free_files(&self) -> io::Result<u64>;

    /// Releases part of the space that was reserved for when the volume is full. Returns `false` if
    /// no reserved space is left.
    fn release_reserve(&self) -> bool {
        false
    }

    /// Fails if the root path no longer refers to the directory that was opened, because the volume
    /// was unmounted or the directory was moved or removed.
    fn check_root(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns `true` if an operation failed because the volume is full or the process has reached a
/// resource limit. The volume is not damaged in that case, and the operation may succeed later.
#[must_use]
pub fn is_shortage(error: &io::Error) -> bool {
    is_full(error) || is_process_limit(error)
}

/// Returns `true` if the error means that the volume is out of space or inodes.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Returns `true` if the process or the machine has run out of file descriptors or memory. Such an
/// error says nothing about the volume.
#[must_use]
pub fn is_process_limit(error: &io::Error) -> bool {
    is_open_file_limit(error) || error.kind() == io::ErrorKind::OutOfMemory
}

/// Returns `true` if the process or the machine has reached its open file limit. Syncs never fail
/// this way. Only calls that open a file do, and they then have no effect.
#[must_use]
pub fn is_open_file_limit(error: &io::Error) -> bool {
    use rustix::io::Errno;
    [Errno::MFILE, Errno::NFILE]
        .iter()
        .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// The name and size of a file in a directory listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirEntry {
    pub name: String,
    pub len: u64,
}

/// An open file. Reads and writes take an offset; there is no cursor.
pub trait DiskFile: Send + Sync + 'static {
    /// Reads up to `buffer.len()` bytes; fewer only at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Fills the buffer from the page cache without waiting for the disk. Returns `false` if some
    /// bytes are not cached or that cannot be determined; the caller must then use
    /// [`Self::read_at`].
    ///
    /// On a miss, Linux starts the read, and that blocks while the device's queue is full.
    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> bool;

    /// Starts reading these bytes into the page cache. The device gets all requests together, so it
    /// does not seek to other readers' data between them.
    fn prefetch(&self, _offset: u64, _len: u64) {}

    /// Writes all of `data`, growing the file if need be.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    /// Writes the parts consecutively from `offset`, in as few system calls as possible.
    fn write_parts_at(&self, parts: &[io::IoSlice<'_>], offset: u64) -> io::Result<()>;

    /// Makes everything written to this file durable (fdatasync).
    fn sync(&self) -> io::Result<()>;

    /// Preallocates the first `len` bytes and extends the file to that length with zeros. Some file
    /// systems cannot preallocate, so a later write may still run out of space.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    fn len(&self) -> io::Result<u64>;

    /// Returns the file's device and inode numbers. They are unique among all files that exist at
    /// the same time, including open files that have been unlinked.
    fn id(&self) -> io::Result<(u64, u64)>;

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Drops these bytes from the page cache, if possible, so that the next read comes
    /// from the disk.
    fn uncache(&self, _offset: u64, _len: u64) {}
}

/// Reads exactly `len` bytes, or fails with [`io::ErrorKind::UnexpectedEof`].
pub fn read_exact_at(file: &dyn DiskFile, len: usize, offset: u64) -> io::Result<Vec<u8>> {
    let mut buffer = vec![0; len];
    if file.read_at(&mut buffer, offset)? < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(buffer)
}

pub static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Writes `len` zeros starting at offset `from`. Syncing previously written space costs half as
/// much as syncing preallocated space, whose first use the file system has to journal.
pub fn write_zeros(file: &dyn DiskFile, from: u64, len: u64) -> io::Result<()> {
    let mut parts = Vec::new();
    let mut left = len as usize;
    while left > 0 {
        let part = left.min(ZEROS.len());
        parts.push(io::IoSlice::new(&ZEROS[..part]));
        left -= part;
    }
    if parts.is_empty() {
        return Ok(());
    }
    file.write_parts_at(&parts, from)
}

/// Replaces a small file atomically: after a crash it has either the old or the new content.
pub fn replace_file(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    let dir = path.parent().unwrap_or(Path::new(""));
    let mut temp = path.as_os_str().to_owned();
    temp.push(".tmp");
    let temp = PathBuf::from(temp);
    match disk.remove(&temp) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = disk.create(&temp)?;
    file.write_at(content, 0)?;
    file.sync()?;
    disk.rename(&temp, path)?;
    disk.sync_dir(dir)
}

/// A [`Disk`] backed by a directory of the machine's file system.
///
/// The directory is opened once, and all operations are relative to its descriptor. Joining paths
/// to the root path instead would write to the directory under the mount point once the volume is
/// unmounted.
pub struct RealDisk {
    root: PathBuf,
    dir_fd: Result<OwnedFd, Errno>,
}

impl RealDisk {
    /// Opens an existing directory. If it does not exist, every later call fails.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        let root = root.into();
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir_fd = rustix::fs::open(&root, flags, Mode::empty());
        Self { root, dir_fd }
    }

    fn dir_fd(&self) -> io::Result<&OwnedFd> {
        self.dir_fd.as_ref().map_err(|errno| (*errno).into())
    }

    fn open_at(&self, path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
        let path = if path == Path::new("") {
            Path::new(".")
        } else {
            path
        };
        let flags = flags | OFlags::CLOEXEC;
        let mode = Mode::from_raw_mode(0o666);
        let opened = rustix::io::retry_on_intr(|| {
            rustix::fs::openat(
                self.dir_fd.as_ref().map_err(|errno| *errno)?,
                path,
                flags,
                mode,
            )
        });
        Ok(opened?)
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.open_at(path, OFlags::RDWR)?;
        Ok(Arc::new(RealFile(file.into())))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.open_at(path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
        Ok(Arc::new(RealFile(file.into())))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let dir_fd = self.dir_fd()?;
        Ok(rustix::fs::renameat(dir_fd, from, dir_fd, to)?)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(
            self.dir_fd()?,
            path,
            AtFlags::empty(),
        )?)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let dir_fd = self.dir_fd()?;
        let mut dirs: Vec<&Path> = path.ancestors().collect();
        // The last one is the root itself.
        dirs.pop();
        for dir in dirs.into_iter().rev() {
            match rustix::fs::mkdirat(dir_fd, dir, Mode::from_raw_mode(0o777)) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(
            self.dir_fd()?,
            path,
            AtFlags::REMOVEDIR,
        )?)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let directory = self.open_at(dir, OFlags::RDONLY | OFlags::DIRECTORY)?;
        let mut entries = Vec::new();
        for entry in Dir::read_from(&directory)? {
            let entry = entry?;
            let flags = AtFlags::SYMLINK_NOFOLLOW;
            let stat = match rustix::fs::statat(&directory, entry.file_name(), flags) {
                // The file was removed after it was listed.
                Err(Errno::NOENT) => continue,
                other => other?,
            };
            let is_file = FileType::from_raw_mode(stat.st_mode).is_file();
            // Weir creates no files with names that are not UTF-8.
            if let (true, Ok(name)) = (is_file, entry.file_name().to_str()) {
                entries.push(DirEntry {
                    name: name.to_owned(),
                    len: u64::try_from(stat.st_size).unwrap_or(0),
                });
            }
        }
        Ok(entries)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if dir == Path::new("") {
            return Ok(rustix::fs::fsync(self.dir_fd()?)?);
        }
        let dir_fd = self.open_at(dir, OFlags::RDONLY | OFlags::DIRECTORY)?;
        Ok(rustix::fs::fsync(dir_fd)?)
    }

    fn total_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(self.dir_fd()?)?;
        Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(self.dir_fd()?)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn free_files(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(self.dir_fd()?)?;
        // File systems that allocate inodes on demand report a total of zero.
        Ok(match stat.f_files {
            0 => u64::MAX,
            _ => stat.f_favail,
        })
    }

    fn check_root(&self) -> io::Result<()> {
        let opened = rustix::fs::fstat(self.dir_fd()?)?;
        let current = rustix::fs::stat(&self.root)?;
        if (opened.st_dev, opened.st_ino) == (current.st_dev, current.st_ino) {
            Ok(())
        } else {
            Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!(
                    "{} has been replaced by another directory",
                    self.root.display()
                ),
            ))
        }
    }
}

struct RealFile(fs::File);

impl DiskFile for RealFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buffer.len() {
            match self.0.read_at(&mut buffer[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(read) => done += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> bool {
        let len = buffer.len();
        let parts = &mut [io::IoSliceMut::new(buffer)];
        let read = rustix::io::preadv2(&self.0, parts, offset, ReadWriteFlags::NOWAIT);
        read == Ok(len)
    }

    fn prefetch(&self, offset: u64, len: u64) {
        // Linux limits each call to the read-ahead size of the device, which by default is this.
        const STEP_BYTES: u64 = 128 << 10;
        let end = offset + len;
        for start in (offset..end).step_by(STEP_BYTES as usize) {
            let len = std::num::NonZeroU64::new(STEP_BYTES.min(end - start));
            let _ = rustix::fs::fadvise(&self.0, start, len, Advice::WillNeed);
        }
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    fn write_parts_at(&self, parts: &[io::IoSlice<'_>], mut offset: u64) -> io::Result<()> {
        // The kernel takes at most 1,024 parts a call (UIO_MAXIOV).
        for group in parts.chunks(1024) {
            let total: usize = group.iter().map(|part| part.len()).sum();
            let mut written =
                rustix::io::retry_on_intr(|| rustix::io::pwritev(&self.0, group, offset))?;
            if written < total {
                // A short write: finish part by part.
                let mut at = offset + written as u64;
                for part in group {
                    if written >= part.len() {
                        written -= part.len();
                        continue;
                    }
                    let rest = &part[written..];
                    self.0.write_all_at(rest, at)?;
                    at += rest.len() as u64;
                    written = 0;
                }
            }
            offset += total as u64;
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let flags = rustix::fs::FallocateFlags::empty();
        match rustix::fs::fallocate(&self.0, flags, 0, len) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => extend(&self.0, len),
            other => Ok(other?),
        }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn id(&self) -> io::Result<(u64, u64)> {
        let metadata = self.0.metadata()?;
        Ok((metadata.dev(), metadata.ino()))
    }

    fn uncache(&self, offset: u64, len: u64) {
        // This is only advice. If the kernel ignores it, the next read is still correct.
        let len = std::num::NonZeroU64::new(len);
        let _ = rustix::fs::fadvise(&self.0, offset, len, Advice::DontNeed);
    }
}

/// Extends a file to `len` bytes on file systems that cannot preallocate (NFS before 4.2, ext3, and
/// many FUSE file systems).
fn extend(file: &fs::File, len: u64) -> io::Result<()> {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!("this file system cannot reserve space; a full disk is detected late");
    });
    if file.metadata()?.len() < len {
        file.set_len(len)
    } else {
        Ok(())
    }
}
