//! Simulated disk in memory that can lose power after any operation.
//!
//! Tests run code against a [`SimDisk`], and then call [`SimDisk::after_power_cut`] to get the disk
//! that a power cut after any number of operations could leave. The simulation is as adversarial as
//! the contract of [`Disk`] allows:
//!
//! - A write, length change or allocation is durable once the file is synced. Before that, any
//!   subset of its sectors may survive.
//! - Creating, renaming or removing a file or directory is durable once the parent directory is
//!   synced. Syncing the file itself has no such effect.
//! - After a failed file sync, the unsynced data is still readable, but no later sync makes it
//!   durable, as on ext4. A failed write has written part of its data.
//! - After a failed directory sync, no later directory change becomes durable.
//!
//! Directory changes are not reordered among each other, because current file systems journal them.

mod image;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex, MutexGuard};

pub use image::Keep;
use image::{Image, Inode, Operation, parent};

use rustix::io::Errno;

use crate::disk::{DirEntry, Disk, DiskFile};

/// Default capacity in bytes, which is more than any test writes.
const DEFAULT_CAPACITY: u64 = 1 << 40;

/// An in-memory disk. Clones share the same content.
#[derive(Clone)]
pub struct SimDisk {
    // A blocking mutex: no operation waits for anything while it is held.
    state: Arc<Mutex<State>>,
    thawed: Arc<Condvar>,
}

struct State {
    /// The initial content of the disk, all of which is durable.
    base: Image,
    /// The current content, as reads see it.
    now: Image,
    operations: Vec<Operation>,
    next_file: Inode,
    capacity: u64,
    /// Countdowns to the next injected write failure and sync failure. A value of 1 means that the
    /// next operation fails.
    write_fails_in: Option<u64>,
    sync_fails_in: Option<u64>,
    /// Files with injected read errors, each with the offset beyond which reads fail.
    unreadable: BTreeMap<Inode, u64>,
    /// Maximum number of files on the disk.
    max_files: usize,
    read_only: bool,
    /// `true` while all modifications are blocked.
    frozen: bool,
    /// `true` while every write fails as on a full disk.
    full: bool,
    /// `true` if length changes also fail while the disk is full.
    copies_on_write: bool,
    /// Number of further opens of a file or directory that will succeed.
    handles: u64,
    bytes_read: u64,
    /// Number of reads from files that have started, not counting cache-only reads.
    reads: u64,
    /// Number of further reads that may finish, if they are limited.
    allowed_reads: Option<u64>,
    /// `true` if the last cache-only read was a simulated cache hit.
    is_cached: bool,
}

impl Default for SimDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl SimDisk {
    /// Creates an empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::with_image(Image::default(), DEFAULT_CAPACITY)
    }

    fn with_image(image: Image, capacity: u64) -> Self {
        let next_file = image.files.keys().last().map_or(1, |last| last + 1);
        let state = State {
            base: image.clone(),
            now: image,
            operations: Vec::new(),
            next_file,
            capacity,
            write_fails_in: None,
            sync_fails_in: None,
            unreadable: BTreeMap::new(),
            max_files: usize::MAX,
            read_only: false,
            frozen: false,
            full: false,
            copies_on_write: false,
            handles: u64::MAX,
            bytes_read: 0,
            reads: 0,
            allowed_reads: None,
            is_cached: false,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            thawed: Arc::default(),
        }
    }

    /// Returns the number of modifications and syncs since the disk was created.
    #[must_use]
    pub fn operations(&self) -> usize {
        self.state.lock().operations.len()
    }

    /// Returns the number of bytes read from files since the disk was created.
    #[must_use]
    pub fn bytes_read(&self) -> u64 {
        self.state.lock().bytes_read
    }

    /// Returns the number of reads from files that have started since the disk was created.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.state.lock().reads
    }

    /// Simulates a slow disk with nothing cached: `count` more reads finish, each after a
    /// millisecond, and later ones block until the next call.
    pub fn allow_reads(&self, count: u64) {
        self.state.lock().allowed_reads = Some(count);
        self.thawed.notify_all();
    }

    /// Returns a one-line description of each operation, for printing when a test fails.
    #[must_use]
    pub fn describe_operations(&self) -> Vec<String> {
        let state = self.state.lock();
        state.operations.iter().map(ToString::to_string).collect()
    }

    /// Returns a new disk with the content that a power cut could leave after the first
    /// `operations` operations. This disk is unchanged. On the new disk all content is durable, the
    /// counters are zero, and no faults are scheduled.
    #[must_use]
    pub fn after_power_cut(&self, operations: usize, keep: Keep) -> Self {
        let state = self.state.lock();
        let done = &state.operations[..operations.min(state.operations.len())];
        Self::with_image(
            image::after_power_cut(&state.base, done, keep),
            state.capacity,
        )
    }

    /// Makes the `nth` write from now (1 is the next) write part of its data and fail with an I/O
    /// error. Allocations and length changes count as writes.
    pub fn fail_write(&self, nth: u64) {
        self.state.lock().write_fails_in = Some(nth);
    }

    /// Makes the `nth` sync from now, of a file or a directory, fail with an I/O error.
    pub fn fail_sync(&self, nth: u64) {
        self.state.lock().sync_fails_in = Some(nth);
    }

    /// Makes reads of a file that extend past `offset` fail with an I/O error. Pass [`u64::MAX`] to
    /// clear the fault. The fault does not survive a power cut.
    pub fn fail_reads(&self, path: &Path, offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let file = state.now.lookup(path)?;
        state.unreadable.insert(file, offset);
        Ok(())
    }

    /// Limits the total size of all files to `bytes`. Operations that need more space fail with
    /// [`io::ErrorKind::StorageFull`].
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity = bytes;
    }

    /// Limits the number of files. Creating more fails with [`io::ErrorKind::StorageFull`].
    pub fn set_files_max(&self, files: usize) {
        self.state.lock().max_files = files;
    }

    /// Allows `handles` more opens of files and directories. Later ones fail as if the process had
    /// reached its open file limit.
    pub fn set_handles(&self, handles: u64) {
        self.state.lock().handles = handles;
    }

    /// While `full` is set, makes every write fail with "storage full", even in preallocated space.
    /// This simulates a full disk on a file system that cannot preallocate.
    pub fn set_full(&self, full: bool) {
        self.state.lock().full = full;
    }

    /// Makes truncations need space too, as on btrfs, so that [`Self::set_full`] fails them.
    pub fn copy_on_write(&self) {
        self.state.lock().copies_on_write = true;
    }

    /// Rejects all further modifications, like a file system that was remounted read-only after an
    /// error.
    pub fn make_read_only(&self) {
        self.state.lock().read_only = true;
    }

    /// Blocks or unblocks all modifications, as `fsfreeze` does. Reads are unaffected.
    pub fn set_frozen(&self, frozen: bool) {
        self.state.lock().frozen = frozen;
        self.thawed.notify_all();
    }

    /// Waits until the disk is not frozen, and returns its locked state for a modification.
    fn changing(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        self.thawed.wait_while(&mut state, |state| state.frozen);
        state
    }

    /// Flips bits in one byte of a file, without recording an operation. For bytes written since
    /// the disk was created, the flip is only visible to reads and does not survive a power cut. To
    /// damage those permanently, call this on the disk that `after_power_cut` returns.
    pub fn flip_bits(&self, path: &Path, offset: u64, bits: u8) -> io::Result<()> {
        let mut state = self.state.lock();
        let file = state.now.lookup(path)?;
        let State { base, now, .. } = &mut *state;
        for image in [now, base] {
            let content = image.files.get_mut(&file);
            if let Some(byte) = content.and_then(|content| content.get_mut(offset as usize)) {
                *byte ^= bits;
            }
        }
        Ok(())
    }
}

impl State {
    fn perform(&mut self, operation: Operation) {
        self.now.apply(&operation);
        self.operations.push(operation);
    }

    fn need_writable(&self) -> io::Result<()> {
        if self.read_only {
            Err(Errno::ROFS.into())
        } else {
            Ok(())
        }
    }

    fn take_handle(&mut self) -> io::Result<()> {
        self.handles = self.handles.checked_sub(1).ok_or(Errno::MFILE)?;
        Ok(())
    }

    fn need_dir(&self, dir: &Path) -> io::Result<()> {
        if self.now.has_dir(dir) {
            Ok(())
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }

    fn free(&self) -> u64 {
        self.capacity.saturating_sub(self.now.used())
    }

    fn file_len(&self, file: Inode) -> u64 {
        let content = self.now.files.get(&file);
        content.map_or(0, |content| content.len() as u64)
    }

    fn need_space(&self, file: Inode, len: u64) -> io::Result<()> {
        let more = len.saturating_sub(self.file_len(file));
        if more <= self.free() {
            Ok(())
        } else {
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    fn read(&self, file: Inode, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let readable = self.unreadable.get(&file);
        if readable.is_some_and(|end| offset + buffer.len() as u64 > *end) {
            return Err(Errno::IO.into());
        }
        let content = self.now.files.get(&file);
        let rest = content
            .and_then(|content| content.get(offset as usize..))
            .unwrap_or_default();
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }

    fn write(&mut self, file: Inode, offset: u64, mut data: Vec<u8>) -> io::Result<()> {
        self.need_writable()?;
        self.need_space(file, offset + data.len() as u64)?;
        let fault = if self.full {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            count_down(&mut self.write_fails_in)
        };
        if fault.is_err() {
            data.truncate(data.len() / 2);
        }
        if !data.is_empty() {
            let data = data.into();
            self.perform(Operation::Write { file, offset, data });
        }
        fault
    }

    fn set_len(&mut self, file: Inode, len: u64) -> io::Result<()> {
        self.need_writable()?;
        self.need_space(file, len)?;
        if self.full && self.copies_on_write {
            return Err(io::ErrorKind::StorageFull.into());
        }
        count_down(&mut self.write_fails_in)?;
        self.perform(Operation::SetLen { file, len });
        Ok(())
    }
}

fn count_down(left: &mut Option<u64>) -> io::Result<()> {
    match left {
        Some(0 | 1) => {
            *left = None;
            Err(io::Error::other("injected I/O error"))
        }
        Some(left) => {
            *left -= 1;
            Ok(())
        }
        None => Ok(()),
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.take_handle()?;
        let file = state.now.lookup(path)?;
        let disk = self.clone();
        Ok(Arc::new(SimFile { disk, file }))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.changing();
        state.need_writable()?;
        state.take_handle()?;
        state.need_dir(parent(path))?;
        if state.now.names.contains_key(path) || state.now.has_dir(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        if state.now.names.len() >= state.max_files {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = state.next_file;
        state.next_file += 1;
        let path = path.to_owned();
        state.perform(Operation::Create { path, file });
        let disk = self.clone();
        Ok(Arc::new(SimFile { disk, file }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.changing();
        state.need_writable()?;
        state.now.lookup(from)?;
        state.need_dir(parent(to))?;
        let from = from.to_owned();
        let to = to.to_owned();
        state.perform(Operation::Rename { from, to });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.changing();
        state.need_writable()?;
        state.now.lookup(path)?;
        let path = path.to_owned();
        state.perform(Operation::Remove { path });
        Ok(())
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.changing();
        let missing: Vec<PathBuf> = path
            .ancestors()
            .filter(|dir| !state.now.has_dir(dir))
            .map(Path::to_owned)
            .collect();
        if !missing.is_empty() {
            state.need_writable()?;
        }
        for path in missing.into_iter().rev() {
            state.perform(Operation::CreateDir { path });
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let mut state = self.state.lock();
        state.take_handle()?;
        state.need_dir(dir)?;
        let within = state
            .now
            .names
            .iter()
            .filter(|(path, _)| parent(path) == dir);
        Ok(within
            .filter_map(|(path, file)| {
                let name = path.file_name()?.to_str()?.to_owned();
                let len = state.file_len(*file);
                Some(DirEntry { name, len })
            })
            .collect())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.changing();
        state.need_dir(dir)?;
        if dir != Path::new("") {
            state.take_handle()?;
        }
        let fault = count_down(&mut state.sync_fails_in);
        let dir = dir.to_owned();
        let failed = fault.is_err();
        state.perform(Operation::SyncDir { dir, failed });
        fault
    }

    fn total_bytes(&self) -> io::Result<u64> {
        Ok(self.state.lock().capacity)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.state.lock().free())
    }

    fn free_files(&self) -> io::Result<u64> {
        let state = self.state.lock();
        Ok(state.max_files.saturating_sub(state.now.names.len()) as u64)
    }
}

struct SimFile {
    disk: SimDisk,
    file: Inode,
}

impl DiskFile for SimFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut state = self.disk.state.lock();
        state.bytes_read += buffer.len() as u64;
        state.reads += 1;
        let is_blocked = |state: &mut State| state.allowed_reads == Some(0);
        self.disk.thawed.wait_while(&mut state, is_blocked);
        if let Some(allowed) = &mut state.allowed_reads {
            *allowed -= 1;
            MutexGuard::unlocked(&mut state, || thread::sleep(Duration::from_millis(1)));
        }
        state.read(self.file, buffer, offset)
    }

    /// Simulates a cache hit on every other call, so that tests cover both paths.
    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> bool {
        let mut state = self.disk.state.lock();
        state.is_cached = !state.is_cached && state.allowed_reads.is_none();
        let read = state.read(self.file, buffer, offset);
        state.is_cached && read.is_ok_and(|read| read == buffer.len())
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.disk.changing().write(self.file, offset, data.to_vec())
    }

    fn write_parts_at(&self, parts: &[io::IoSlice<'_>], offset: u64) -> io::Result<()> {
        let data = parts.iter().flat_map(|part| part.iter().copied()).collect();
        self.disk.changing().write(self.file, offset, data)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.changing();
        let fault = count_down(&mut state.sync_fails_in);
        let file = self.file;
        let failed = fault.is_err();
        state.perform(Operation::Sync { file, failed });
        fault
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let mut state = self.disk.changing();
        let len = len.max(state.file_len(self.file));
        state.set_len(self.file, len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.changing().set_len(self.file, len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.state.lock().file_len(self.file))
    }

    fn id(&self) -> io::Result<(u64, u64)> {
        Ok((0, self.file))
    }
}
