//! Disk faults of a volume that is backed by a [`FaultDisk`].

use std::{fs::File, ops::Range, path::Path};

use anyhow::{Context, Result};
use rustix::fs::{Advice, fadvise};

use super::{Volume, text};
use crate::faults::rig::{
    faultdisk::{Access, Device, DiskStatus, Failure, FaultDisk, Keep, Order, Slow},
    ioctl,
};

/// Unit in which positions on a disk are counted.
const SECTOR_BYTES: u64 = 512;

impl Volume {
    fn disk(&self) -> Result<&FaultDisk> {
        let name = self.mount.display();
        self.disk
            .as_ref()
            .with_context(|| format!("{name} is not backed by a faulty disk"))
    }

    /// Like [`cut`](Self::cut), but some of the unsynced writes survive.
    pub fn cut_keeping(&self, keep: Keep, seed: u64) -> Result<DiskStatus> {
        self.ensure_mounted()?;
        let status = self.disk()?.order(&Order::Cut { keep, seed })?;
        // Also stop the file system, so that no read is served from memory.
        ioctl::going_down(&self.outside())?;
        Ok(status)
    }

    /// Makes the disk fail these accesses until [`lift`](Self::lift).
    pub fn fail(&self, failures: &[Failure]) -> Result<()> {
        let disk = self.disk()?;
        for failure in failures {
            if failure.access != Access::Read {
                self.is_aborted.set(true);
            }
            disk.order(&Order::Fail(failure.clone()))?;
        }
        Ok(())
    }

    /// Delays the disk's accesses until [`lift`](Self::lift).
    pub fn slow(&self, slow: Slow) -> Result<()> {
        self.disk()?.order(&Order::Slow(slow)).map(drop)
    }

    /// Gives the disk the timing of `device` until [`lift`](Self::lift), and resets its usage.
    pub fn model(&self, device: Device) -> Result<()> {
        // Without direct I/O, a loop device passes on one request at a time.
        let words = ["--direct-io=on", &self.loop_device()?];
        self.namespace.command("losetup", &words)?;
        self.disk()?.order(&Order::Model(device)).map(drop)
    }

    /// Removes the disk's failures and delays. A file system that has seen a write error must be
    /// remounted.
    pub fn lift(&self) -> Result<()> {
        self.disk()?.order(&Order::Lift).map(drop)
    }

    /// Returns the status of the disk.
    pub fn disk_status(&self) -> Result<DiskStatus> {
        self.disk()?.order(&Order::Ask)
    }

    /// Returns the byte ranges of a file on the disk, in file order. Preallocated ranges that were
    /// never written are included only if `reserved` is set.
    pub fn extents(&self, path: &Path, reserved: bool) -> Result<Vec<Range<u64>>> {
        self.ensure_mounted()?;
        let path = self.mount.join(path);
        let unit = format!("-b{SECTOR_BYTES}");
        let words = ["-s", "-v", &unit, text(&path)?];
        extents(&self.namespace.command("filefrag", &words)?, reserved)
    }

    /// Drops a file's clean pages from the page cache, so that the next read reaches the disk.
    pub fn uncache(&self, path: &Path) -> Result<()> {
        self.ensure_mounted()?;
        let file = File::open(self.outside().join(path))?;
        Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
    }

    /// Inverts one byte of a file directly on the disk, without the file system noticing.
    pub fn flip_on_disk(&self, path: &Path, offset: u64) -> Result<()> {
        let mut before = 0;
        for extent in self.extents(path, false)? {
            let length = extent.end - extent.start;
            if offset < before + length {
                let offset = extent.start + offset - before;
                self.disk()?.order(&Order::Flip { offset })?;
                return self.uncache(path);
            }
            before += length;
        }
        anyhow::bail!("{} has no byte {offset} on the disk", path.display())
    }
}

/// Parses the output of `filefrag -v`.
fn extents(printed: &str, reserved: bool) -> Result<Vec<Range<u64>>> {
    let mut found = Vec::new();
    for line in printed.lines() {
        let parts: Vec<&str> = line.split(':').map(str::trim).collect();
        // The columns are index, logical offset, physical offset, length and others.
        let [number, _, place, length, rest @ ..] = parts.as_slice() else {
            continue;
        };
        if number.parse::<u32>().is_err() {
            continue;
        }
        let flags = rest.last().copied().unwrap_or_default();
        if flags.contains("unknown") || flags.contains("unwritten") && !reserved {
            continue;
        }
        let parse_error = || format!("filefrag printed {line:?}");
        let (start, _) = place.split_once("..").with_context(parse_error)?;
        let start: u64 = start.trim().parse().with_context(parse_error)?;
        let length: u64 = length.parse().with_context(parse_error)?;
        found.push(start * SECTOR_BYTES..(start + length) * SECTOR_BYTES);
    }
    Ok(found)
}
