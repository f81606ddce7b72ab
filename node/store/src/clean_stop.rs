//! Marker file `stopped`: the store was closed, and has not been opened since.
//!
//! While it exists, the checkpoint that it names lists exactly the segments and files that must
//! be there. After a crash, one that is absent may as well have been evicted. It has the format of
//! the [marker of leases](crate::leases::marker).

use std::io;

use weir_core::disk::Disk;

use crate::leases::marker;

const PATH: &str = "stopped";

pub(crate) fn write(disk: &dyn Disk, checkpoint: u64) -> io::Result<()> {
    marker::write_at(disk, PATH, checkpoint)
}

/// The number of the checkpoint; `None` if the store was not closed.
pub(crate) fn read(disk: &dyn Disk) -> io::Result<Option<u64>> {
    marker::read_at(disk, PATH)
}

/// Removes the marker, durably. Call it before the store deletes anything.
pub(crate) fn remove(disk: &dyn Disk) -> io::Result<()> {
    marker::remove_at(disk, PATH)
}
