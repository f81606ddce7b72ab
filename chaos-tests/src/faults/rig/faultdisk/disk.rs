//! The state of a faulty disk: a file with the durable data, a write cache, and fault rules.

use std::{fs::File, io, os::unix::fs::FileExt, path::Path, thread, time::Instant};

use parking_lot::{Mutex, MutexGuard};
use rand::{SeedableRng, rngs::SmallRng};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::{
    cache::{Cache, Keep, Write},
    model::{Device, DeviceUsage, Model},
    rules::{Access, Failure, Rules, Slow},
};

/// Maximum size of the write cache. When it is exceeded, the disk flushes everything without a
/// sync, as a real disk may.
const MAX_CACHE_BYTES: usize = 64 << 20;

/// Command to a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Cuts the power. All accesses fail until the disk is attached again.
    Cut { keep: Keep, seed: u64 },
    /// Restarts the disk with its durable data, and with the current size of its file.
    Attach,
    /// Syncs everything, as in a clean shutdown.
    Settle,
    /// Fails matching accesses until `Lift`.
    Fail(Failure),
    /// Delays accesses until `Lift`.
    Slow(Slow),
    /// Simulates the timing of a device until `Lift`, and resets the usage counters.
    Model(Device),
    /// Removes all failures, delays and device timing.
    Lift,
    /// Inverts one durable byte.
    Flip { offset: u64 },
    /// Only returns the status.
    Ask,
}

/// Status of a disk after each command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStatus {
    /// Numbers of accesses so far.
    pub reads: u64,
    pub writes: u64,
    pub(crate) syncs: u64,
    /// Number of accesses that a [`Failure`] failed. Accesses after a power cut are not counted.
    pub refused: u64,
    /// Number of bytes that a power cut could lose now.
    pub unsynced_bytes: u64,
    /// Number of unsynced bytes at the last power cut, and how many of them survived.
    pub cut_bytes: u64,
    pub kept_bytes: u64,
    /// The work of the modelled device, if there is one.
    pub usage: DeviceUsage,
}

/// A simulated disk. After a power cut every access fails with EIO, so that a file system that is
/// still mounted cannot change the surviving data.
#[derive(Debug)]
pub struct Disk {
    /// A sparse file with the durable data.
    file: File,
    // The lock is held for one access, but not during its delay.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    size: u64,
    cache: Cache,
    rules: Rules,
    model: Option<Model>,
    is_dead: bool,
    status: DiskStatus,
}

impl Disk {
    /// Opens a disk on `image`, whose length is the size of the disk.
    pub fn open(image: &Path) -> io::Result<Disk> {
        let disk = Disk {
            file: File::options().read(true).write(true).open(image)?,
            state: Mutex::default(),
        };
        disk.execute(&Order::Attach)?;
        Ok(disk)
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        self.state.lock().size
    }

    /// Reads `length` bytes, or fewer at the end of the disk.
    pub fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut state = self.begin_access(Access::Read, offset, length as u64)?;
        state.status.reads += 1;
        let length = (length as u64).min(state.size.saturating_sub(offset));
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, offset)?;
        state.cache.overlay(offset, &mut bytes);
        Ok(bytes)
    }

    /// Writes to the cache, as a disk does.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.begin_access(Access::Write, offset, bytes.len() as u64)?;
        state.status.writes += 1;
        let end = offset.checked_add(bytes.len() as u64);
        if end.is_none_or(|end| end > state.size) {
            return Err(Errno::NOSPC.into());
        }
        state.cache.write(offset, bytes);
        if state.cache.bytes() > MAX_CACHE_BYTES {
            let durable = state.cache.sync();
            self.store(&durable)?;
        }
        Ok(())
    }

    /// Makes all earlier writes durable. A failed sync loses them.
    pub fn sync(&self) -> io::Result<()> {
        let begun = self.begin_access(Access::Sync, 0, 0);
        let mut state = match begun {
            Err(error) => {
                self.state.lock().cache.lose();
                return Err(error);
            }
            Ok(state) => state,
        };
        state.status.syncs += 1;
        let durable = state.cache.sync();
        self.store(&durable)
    }

    /// Executes a command, and returns the status after it.
    pub(crate) fn execute(&self, order: &Order) -> io::Result<DiskStatus> {
        let mut state = self.state.lock();
        match order {
            Order::Cut { keep, seed } => {
                state.is_dead = true;
                state.status.cut_bytes = state.cache.bytes() as u64;
                let kept = state.cache.cut(*keep, &mut SmallRng::seed_from_u64(*seed));
                state.status.kept_bytes = kept.iter().map(|one| one.bytes.len() as u64).sum();
                self.store(&kept)?;
            }
            Order::Attach => {
                state.cache = Cache::default();
                state.is_dead = false;
                state.size = self.file.metadata()?.len();
            }
            Order::Settle => {
                let durable = state.cache.sync();
                self.store(&durable)?;
            }
            Order::Fail(failure) => state.rules.fail(failure.clone()),
            Order::Slow(slow) => state.rules.slow(slow.clone()),
            Order::Model(device) => state.model = Some(Model::new(*device, Instant::now())),
            Order::Lift => {
                state.rules.lift();
                state.model = None;
            }
            Order::Flip { offset } => {
                let mut byte = [0];
                self.file.read_exact_at(&mut byte, *offset)?;
                self.file.write_all_at(&[!byte[0]], *offset)?;
            }
            Order::Ask => {}
        }
        state.status.refused = state.rules.rejected_accesses();
        state.status.unsynced_bytes = state.cache.bytes() as u64;
        state.status.usage = state
            .model
            .as_ref()
            .map(|model| model.usage)
            .unwrap_or_default();
        Ok(state.status)
    }

    /// Passes a read or write to the modelled device, if any, and returns its completion time.
    pub(super) fn schedule(&self, offset: u64, bytes: u64) -> Option<Instant> {
        let mut state = self.state.lock();
        Some(state.model.as_mut()?.submit(Instant::now(), offset, bytes))
    }

    /// Applies the rules to an access: waits for its delay, then fails it or returns the locked
    /// state.
    fn begin_access(
        &self,
        access: Access,
        offset: u64,
        length: u64,
    ) -> io::Result<MutexGuard<'_, State>> {
        let delay = self.state.lock().rules.delay(access);
        if !delay.is_zero() {
            thread::sleep(delay);
        }
        let mut state = self.state.lock();
        if state.is_dead || state.rules.should_fail(access, offset, length) {
            return Err(Errno::IO.into());
        }
        Ok(state)
    }

    fn store(&self, writes: &[Write]) -> io::Result<()> {
        let mut all = writes.iter();
        all.try_for_each(|one| self.file.write_all_at(&one.bytes, one.offset))
    }
}
