//! A FUSE file system whose only file is the disk, and the program that serves it.
//!
//! The server is a separate process, because the kernel aborts a file system's requests only when
//! the last user of its `/dev/fuse` is gone. If the server were a thread, another thread in an
//! uninterruptible wait for the disk would keep the descriptor open, and so deadlock the exit.

use std::{
    env,
    ffi::OsStr,
    fs::File,
    io::{self, BufRead, Write},
    os::unix::process::parent_id,
    path::Path,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    KernelConfig, LockOwner, MountOption, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry,
    ReplyOpen, ReplyWrite, Request, Session, WriteFlags,
};
use nix::sched::{CloneFlags, setns};

use super::disk::{Disk, DiskStatus, Order};

/// File name of the disk.
pub(super) const NAME: &str = "disk";

/// How long the kernel caches attributes. It is zero because the size can change.
const TTL: Duration = Duration::ZERO;

const FILE: INodeNo = INodeNo(2);

/// Maximum number of requests in progress, if the loop device uses direct I/O.
const QUEUE_DEPTH: u16 = 256;

/// Serves `image` as a disk at `mount` until standard input closes. Reads one JSON command per
/// line, and writes one response line for each.
pub fn serve(image: &Path, mount: &Path) -> Result<()> {
    let disk = Arc::new(Disk::open(image).with_context(|| format!("{}", image.display()))?);
    let mut config = Config::default();
    config.mount_options = vec![MountOption::FSName("weir-faultdisk".into())];
    let (delayed, replies) = mpsc::channel();
    let file = OneFile {
        disk: disk.clone(),
        delayed,
    };
    let session = Session::new(file, mount, &config)?;
    leave_mount_namespace()?;
    thread::spawn(move || send_when_due(replies));
    thread::spawn(move || session.run());
    let mut output = io::stdout().lock();
    // The first line signals that the file system is mounted.
    write_status(&mut output, &disk.execute(&Order::Ask))?;
    for line in io::stdin().lock().lines() {
        let order: Order = serde_json::from_str(&line?)?;
        write_status(&mut output, &disk.execute(&order))?;
    }
    Ok(())
}

/// Moves this process, which must have one thread, to the mounts of its parent's main thread.
///
/// The last process to leave a namespace unmounts its file systems before its descriptors are
/// closed. If that were the server, it would wait forever for its own disk.
fn leave_mount_namespace() -> Result<()> {
    let dir = env::current_dir()?;
    let outside = File::open(format!("/proc/{}/ns/mnt", parent_id()))?;
    setns(outside, CloneFlags::CLONE_NEWNS).context("cannot leave the mount namespace")?;
    Ok(env::set_current_dir(dir)?)
}

fn write_status(output: &mut impl Write, status: &io::Result<DiskStatus>) -> Result<()> {
    let status = status.as_ref().map_err(ToString::to_string);
    writeln!(output, "{}", serde_json::to_string(&status)?)?;
    Ok(output.flush()?)
}

/// A reply, and the time at which to send it.
type Delayed = (Instant, Box<dyn FnOnce() + Send>);

fn send_when_due(replies: mpsc::Receiver<Delayed>) {
    for (due, reply) in replies {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        reply();
    }
}

struct OneFile {
    disk: Arc<Disk>,
    delayed: mpsc::Sender<Delayed>,
}

impl OneFile {
    /// Sends a reply when it is due, without delaying the next request.
    fn reply_at(&self, due: Option<Instant>, reply: impl FnOnce() + Send + 'static) {
        match due {
            // The receiving thread outlives this sender.
            Some(due) => drop(self.delayed.send((due, Box::new(reply)))),
            None => reply(),
        }
    }

    fn attributes(&self, inode: INodeNo) -> Option<FileAttr> {
        let (kind, perm, size) = match inode {
            INodeNo::ROOT => (FileType::Directory, 0o700, 0),
            FILE => (FileType::RegularFile, 0o600, self.disk.size()),
            _ => return None,
        };
        Some(FileAttr {
            ino: inode,
            size,
            blocks: size / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        })
    }
}

impl Filesystem for OneFile {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // A kernel that rejects this sends fewer requests at a time.
        let _ = config.set_max_background(QUEUE_DEPTH);
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let is_there = parent == INodeNo::ROOT && name == NAME;
        match self.attributes(FILE).filter(|_| is_there) {
            Some(found) => reply.entry(&TTL, &found, Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes(inode) {
            Some(found) => reply.attr(&TTL, &found),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // Bypass the page cache, which would hide the disk's faults.
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let due = self.disk.schedule(offset, size.into());
        match self.disk.read(offset, size as usize) {
            Ok(bytes) => self.reply_at(due, move || reply.data(&bytes)),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let size = data.len() as u32;
        let due = self.disk.schedule(offset, size.into());
        match self.disk.write(offset, data) {
            Ok(()) => self.reply_at(due, move || reply.written(size)),
            Err(error) => reply.error(error.into()),
        }
    }

    // FUSE flushes when a handle is closed. That is not a sync.
    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        match self.disk.sync() {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error.into()),
        }
    }
}
