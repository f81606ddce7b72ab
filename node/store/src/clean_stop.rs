//! The marker file `stopped`, which shows that the store was closed cleanly and has not been opened
//! since.
//!
//! While the marker exists, the checkpoint that it names lists exactly the segments and files that
//! must be present. After a crash, a missing one may simply have been evicted. The file has the
//! same format as the [lease marker](crate::leases::marker).

use std::io;

use weir_core::disk::Disk;

use crate::leases::marker;

const PATH: &str = "stopped";

pub(crate) fn write(disk: &dyn Disk, checkpoint: u64) -> io::Result<()> {
    marker::write_at(disk, PATH, checkpoint)
}

/// Returns the number of the checkpoint written at shutdown, or `None` if the store was not closed
/// cleanly.
pub(crate) fn read(disk: &dyn Disk) -> io::Result<Option<u64>> {
    marker::read_at(disk, PATH)
}

/// Removes the marker durably. Call this before the store deletes anything.
pub(crate) fn remove(disk: &dyn Disk) -> io::Result<()> {
    marker::remove_at(disk, PATH)
}
