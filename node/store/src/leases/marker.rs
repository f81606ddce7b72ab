//! The marker file `leases.kept`, which names the checkpoint that the lease journal continues from.
//! It exists only while leases would survive a crash.
//!
//! ```text
//! version u32, number of a checkpoint u64, CRC-32C of both u32
//! ```

use std::{io, path::Path};

use weir_core::disk::{Disk, read_exact_at, replace_file};

use crate::{
    error::UnknownFormat,
    layout::{u32_at, u64_at},
};

pub(crate) const PATH: &str = "leases.kept";

const LEN: usize = 16;
/// The marker's format version. Raise it together with the journal's version, because `weir fsck`
/// reads only the marker.
const VERSION: u32 = 1;

pub(crate) fn write(disk: &dyn Disk, checkpoint: u64) -> io::Result<()> {
    write_at(disk, PATH, checkpoint)
}

/// Like [`write()`], but for another marker file of the same format.
pub(crate) fn write_at(disk: &dyn Disk, path: &str, checkpoint: u64) -> io::Result<()> {
    replace_file(disk, Path::new(path), &encode(checkpoint))
}

/// Reads the checkpoint number from the marker. Returns `None` if there is no intact marker. An
/// unknown version is an error, because treating the marker as missing would delete the journal.
pub(crate) fn read(disk: &dyn Disk) -> io::Result<Option<u64>> {
    read_at(disk, PATH)
}

/// Like [`read`], but for another marker file of the same format.
pub(crate) fn read_at(disk: &dyn Disk, path: &str) -> io::Result<Option<u64>> {
    let bytes = match disk.open(Path::new(path)) {
        Ok(file) => read_exact_at(&*file, LEN, 0).unwrap_or_default(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    if bytes.len() != LEN || u32_at(&bytes, 12) != crc32c::crc32c(&bytes[..12]) {
        return Ok(None);
    }
    match u32_at(&bytes, 0) {
        VERSION => Ok(Some(u64_at(&bytes, 4))),
        version => Err(UnknownFormat::Version(version).into()),
    }
}

/// Removes the marker durably.
pub(crate) fn remove(disk: &dyn Disk) -> io::Result<()> {
    remove_at(disk, PATH)
}

/// Like [`remove`], but for another marker file of the same format.
pub(crate) fn remove_at(disk: &dyn Disk, path: &str) -> io::Result<()> {
    match disk.remove(Path::new(path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| disk.sync_dir(Path::new(""))),
    }
}

fn encode(checkpoint: u64) -> [u8; LEN] {
    let mut marker = [0; LEN];
    marker[..4].copy_from_slice(&VERSION.to_le_bytes());
    marker[4..12].copy_from_slice(&checkpoint.to_le_bytes());
    let crc = crc32c::crc32c(&marker[..12]);
    marker[12..].copy_from_slice(&crc.to_le_bytes());
    marker
}

#[cfg(test)]
mod tests {
    use weir_core::testing::SimDisk;

    use super::*;

    #[test]
    fn markers_stay_as_they_are_and_those_of_another_version_are_refused() {
        let disk = SimDisk::new();
        write(&disk, 0x0102).unwrap();
        assert_eq!(read(&disk).unwrap(), Some(0x0102));
        let mut marker = encode(0x0102);
        assert_eq!(marker[..12], [1, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
        marker[0] = 2;
        let crc = crc32c::crc32c(&marker[..12]);
        marker[12..].copy_from_slice(&crc.to_le_bytes());
        replace_file(&disk, Path::new(PATH), &marker).unwrap();
        let rejected = UnknownFormat::of(&read(&disk).unwrap_err());
        assert_eq!(rejected, Some(UnknownFormat::Version(2)));
        marker[0] = 1;
        replace_file(&disk, Path::new(PATH), &marker).unwrap();
        assert_eq!(read(&disk).unwrap(), None, "damaged");
    }
}
