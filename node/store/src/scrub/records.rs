//! Verification of records: groups that are read at once, and their check.

use std::collections::VecDeque;

use weir_core::{Digest, disk::DiskFile};

use crate::{
    layout::{Extent, record},
    quarantine::Defect,
};

/// Bytes that a step reads at most, but for a record that is longer.
const STEP_BYTES: u64 = 1 << 20;

/// Defect of a record that was read and is not intact.
pub(super) const MISMATCH: Defect = Defect::Bytes("bytes do not match");

/// Takes as many records from the front as are read at once.
pub(super) fn take_group(waiting: &mut VecDeque<(Extent, Digest)>) -> Vec<(Extent, Digest)> {
    let mut group: Vec<(Extent, Digest)> = Vec::new();
    while let Some((next, _)) = waiting.front() {
        if let Some((first, _)) = group.first()
            && next.range().end - first.range().start > STEP_BYTES
        {
            break;
        }
        group.extend(waiting.pop_front());
    }
    group
}

/// Reads one record again, alone.
pub(super) fn verify_one(
    file: &dyn DiskFile,
    digest: &Digest,
    extent: Extent,
) -> Result<(), Defect> {
    match record::read(file, digest, extent) {
        Ok(Some(body)) if body.is_of(digest) => Ok(()),
        Ok(_) => Err(MISMATCH),
        Err(error) => Err(Defect::Unread(error)),
    }
}
