//! The marker file `stopped`, which shows that the store was closed cleanly and has not been opened
//! since.
//!
//! While the marker exists, the checkpoint or increment that it names lists exactly the segments
//! and files that must be present. After a crash, a missing one may simply have been evicted. The
//! file has the same format as the [lease marker](crate::leases::marker).
//!
//! The marker `unchecked` accompanies it if the store stopped before a possible loss was checked.
//! Without that, a clean stop or a repair would make the next start forget the loss.

use std::{io, path::Path};

use weir_core::disk::Disk;

use crate::{
    layout::checkpoint::{Head, INCREMENT_PATH, Reader},
    leases::marker,
};

const PATH: &str = "stopped";
const UNCHECKED_PATH: &str = "unchecked";

pub(crate) fn write(disk: &dyn Disk, checkpoint: u64, has_unchecked_loss: bool) -> io::Result<()> {
    if has_unchecked_loss {
        marker::write_at(disk, UNCHECKED_PATH, checkpoint)?;
    }
    marker::write_at(disk, PATH, checkpoint)
}

/// Returns the number of the checkpoint written at shutdown, or `None` if the store was not closed
/// cleanly.
pub(crate) fn read(disk: &dyn Disk) -> io::Result<Option<u64>> {
    marker::read_at(disk, PATH)
}

/// Returns `true` if the store was closed before a possible loss was checked.
pub(crate) fn has_unchecked_loss(disk: &dyn Disk) -> io::Result<bool> {
    Ok(marker::read_at(disk, UNCHECKED_PATH)?.is_some())
}

/// Opens the increment that was added to the checkpoint `base` at shutdown, if there is one.
///
/// An increment is valid only with the marker. Releases 1.1.0 and 1.2.0 know no increments, but
/// they too remove the marker before they change the store.
pub(crate) fn increment(disk: &dyn Disk, base: &Head) -> io::Result<Option<Reader>> {
    let number = base.number.wrapping_add(1);
    if read(disk)? != Some(number) {
        return Ok(None);
    }
    let reader = Reader::open_at(disk, INCREMENT_PATH)?;
    Ok(reader.filter(|reader| reader.head.number == number))
}

/// Removes the markers durably, and any increment. Call this before the store deletes anything.
pub(crate) fn remove(disk: &dyn Disk) -> io::Result<()> {
    marker::remove_at(disk, PATH)?;
    marker::remove_at(disk, UNCHECKED_PATH)?;
    match disk.remove(Path::new(INCREMENT_PATH)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
