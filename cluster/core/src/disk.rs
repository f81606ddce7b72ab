//! Disk interface: a directory of files, real or simulated.
//!
//! Everything that must survive a crash is written through [`Disk`], so that
//! the same code runs on the real disk ([`RealDisk`]) and, in tests, on one
//! kept in memory that records every operation and can be cut off after any of
//! them. Calls block; callers keep them off the async threads.
//!
//! Durability is what POSIX promises and no more:
//!
//! - bytes written to a file are there only after [`DiskFile::sync`];
//! - a file that was created, renamed or removed is so only after
//!   [`Disk::sync_dir`] of the directory it is in (and of each directory it moved between);
//! - after a failed sync nothing may be assumed about the file, and the sync
//!   may not be tried again (the kernel forgets the lost pages).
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

/// A directory of files.
pub trait Disk: Send + Sync + 'static {
    /// Opens an existing file to read and write it.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Creates a file, which must not exist yet.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Gives a file a new name, replacing the file that had it.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Creates a directory and those above it that are missing; fine if it exists.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory if it is empty.
    fn remove_dir(&self, _path: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The files in a directory (no directories), in no order. A missing directory is
    /// [`io::ErrorKind::NotFound`].
    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;

    /// Makes creations, renames and removals in a directory durable. Any but the root has to be
    /// opened for it, which may fail at the limit of open files.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Size of the underlying volume.
    fn total_bytes(&self) -> io::Result<u64>;

    /// Bytes that may still be written to the underlying volume.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Files that may still be created on the underlying volume, whatever room
    /// there is for their bytes; [`u64::MAX`] where it sets no limit.
    fn free_files(&self) -> io::Result<u64>;

    /// Frees a part of the space that was reserved for a full volume; `true` if there
    /// was any.
    fn release_reserve(&self) -> bool {
        false
    }

    /// Fails if the path of the root leads elsewhere than it did at first: its
    /// volume was unmounted, or the directory moved or removed.
    fn check_root(&self) -> io::Result<()> {
        Ok(())
    }
}

/// `true` if an operation failed because the volume is full, or because the process has
/// reached a limit. The volume is not damaged then, and the same may succeed later.
#[must_use]
pub fn is_shortage(error: &io::Error) -> bool {
    is_full(error) || is_process_limit(error)
}

/// `true` if the volume is full: it has no room for bytes or for files.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// `true` if the process, or the machine, has reached its limit of open files or
/// memory, which says nothing about the volume.
#[must_use]
pub fn is_process_limit(error: &io::Error) -> bool {
    is_open_file_limit(error) || error.kind() == io::ErrorKind::OutOfMemory
}

/// `true` if the process, or the machine, has reached its limit of open files. No sync
/// fails so, only calls that open a file, and these change nothing then.
#[must_use]
pub fn is_open_file_limit(error: &io::Error) -> bool {
    use rustix::io::Errno;
    [Errno::MFILE, Errno::NFILE]
        .iter()
        .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// A file in a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirEntry {
    pub name: String,
    pub len: u64,
}

/// An open file. Reads and writes take an offset; there is no cursor.
pub trait DiskFile: Send + Sync + 'static {
    /// Reads up to `buffer.len()` bytes; fewer only at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Fills the buffer if all of its bytes are in memory, so that nobody waits for the disk.
    /// `false` if they are not, or if that cannot be told: then only [`Self::read_at`] helps.
    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> bool;

    /// Writes all of `data`, growing the file if need be.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    /// Writes the parts one after another from `offset`, in as few calls as can be.
    fn write_parts_at(&self, parts: &[io::IoSlice<'_>], offset: u64) -> io::Result<()>;

    /// Makes everything written to this file durable (fdatasync).
    fn sync(&self) -> io::Result<()>;

    /// Reserves space for the first `len` bytes and makes the file that long,
    /// zeros where nothing was written. Some file systems reserve nothing: there
    /// a later write may fail for want of room.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Cuts the file off, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    fn len(&self) -> io::Result<u64>;

    /// Device and inode of the file: they differ from those of every other file that
    /// exists at the same time, open ones without a name included.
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

pub(crate) static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Writes `len` zeros from the offset `from` on. A sync of bytes that were written before costs half
/// as much as one of reserved space, whose first use the file system has to log.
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

/// Replaces a small file as a whole: after a crash it has the old or the new
/// content, never a mixture.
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

/// A directory of the machine's file system.
///
/// It is opened once and all else is done relative to it. The tempting
/// alternative, to join paths to that of the root, writes to whatever lies
/// below the mount point once the volume is unmounted.
pub struct RealDisk {
    root: PathBuf,
    folder: Result<OwnedFd, Errno>,
}

impl RealDisk {
    /// Uses a directory that exists; if it does not, every call fails.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        let root = root.into();
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let folder = rustix::fs::open(&root, flags, Mode::empty());
        Self { root, folder }
    }

    fn folder(&self) -> io::Result<&OwnedFd> {
        self.folder.as_ref().map_err(|errno| (*errno).into())
    }

    fn open_at(&self, path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
        let path = match path == Path::new("") {
            true => Path::new("."),
            false => path,
        };
        let flags = flags | OFlags::CLOEXEC;
        let mode = Mode::from_raw_mode(0o666);
        let opened = rustix::io::retry_on_intr(|| {
            rustix::fs::openat(
                self.folder.as_ref().map_err(|errno| *errno)?,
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
        let folder = self.folder()?;
        Ok(rustix::fs::renameat(folder, from, folder, to)?)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(
            self.folder()?,
            path,
            AtFlags::empty(),
        )?)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let folder = self.folder()?;
        let mut dirs: Vec<&Path> = path.ancestors().collect();
        // The last one is the root itself.
        dirs.pop();
        for dir in dirs.into_iter().rev() {
            match rustix::fs::mkdirat(folder, dir, Mode::from_raw_mode(0o777)) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(
            self.folder()?,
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
                // Removed since.
                Err(Errno::NOENT) => continue,
                other => other?,
            };
            let is_file = FileType::from_raw_mode(stat.st_mode).is_file();
            // A name that is not UTF-8 is none of ours.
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
            return Ok(rustix::fs::fsync(self.folder()?)?);
        }
        let folder = self.open_at(dir, OFlags::RDONLY | OFlags::DIRECTORY)?;
        Ok(rustix::fs::fsync(folder)?)
    }

    fn total_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(self.folder()?)?;
        Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(self.folder()?)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn free_files(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(self.folder()?)?;
        // File systems that make inodes as they are needed know of none.
        Ok(match stat.f_files {
            0 => u64::MAX,
            _ => stat.f_favail,
        })
    }

    fn check_root(&self) -> io::Result<()> {
        let opened = rustix::fs::fstat(self.folder()?)?;
        let there = rustix::fs::stat(&self.root)?;
        match (opened.st_dev, opened.st_ino) == (there.st_dev, there.st_ino) {
            true => Ok(()),
            false => Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!(
                    "{} has been replaced by another directory",
                    self.root.display()
                ),
            )),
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
        // Only advice: where it cannot be followed the read is as good as any.
        let len = std::num::NonZeroU64::new(len);
        let _ = rustix::fs::fadvise(&self.0, offset, len, Advice::DontNeed);
    }
}

/// Makes a file `len` bytes long where space cannot be reserved (NFS before 4.2, ext3,
/// many file systems in user space).
fn extend(file: &fs::File, len: u64) -> io::Result<()> {
    static TOLD: Once = Once::new();
    TOLD.call_once(|| {
        tracing::warn!("this file system cannot reserve space; a full disk is detected late");
    });
    match file.metadata()?.len() < len {
        true => file.set_len(len),
        false => Ok(()),
    }
}
