//! The files of the [cached cluster state](super::state_cache).
//!
//! ```text
//!   agreed           version:u8 crc32c:u32 CommittedState
//!   agreed.changes   crc32c of agreed:u32, length:u64, crc32c:u32; that many bytes of changes
//! ```
//!
//! A [change](crate::state_changes) is synced before the length that includes it. A crash
//! therefore leaves an earlier state, and damage is always noticed.

use std::{io, path::Path};

use bytes::{Buf, BufMut};
use serde::{Deserialize, Serialize};
use weir_core::disk::{Disk, read_exact_at, replace_file};
use weir_metadata::{ClusterState, ClusterVersion};

use crate::{
    codec::{decode, encode},
    state_changes,
};

pub(super) const NAME: &str = "agreed";
pub(super) const CHANGES: &str = "agreed.changes";

/// Version of the format of `agreed`.
const VERSION: u8 = 1;
const PREFIX_BYTES: usize = 5;
const HEADER_BYTES: usize = 16;

/// The cluster state as of one log entry. It is stored in the cache file, and sent to nodes on
/// which Raft has failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct CommittedState {
    /// Index of the last log entry that the state reflects.
    pub(crate) index: u64,
    pub(crate) state: ClusterState,
}

/// The part of [`CommittedState`] that can be read in any cluster version.
#[derive(Serialize, Deserialize)]
pub(crate) struct AnyState {
    state: Versioned,
}

#[derive(Serialize, Deserialize)]
struct Versioned {
    version: ClusterVersion,
}

/// The files as this process has written them.
pub(crate) struct StateFile {
    state: ClusterState,
    /// The checksum of `agreed`, by which the changes refer to it.
    crc: u32,
    whole_bytes: u64,
    changes_bytes: u64,
}

impl StateFile {
    /// Writes a whole state, and removes the changes of the previous one.
    pub(crate) fn create(disk: &dyn Disk, index: u64, state: &ClusterState) -> io::Result<Self> {
        let state = state.clone();
        let whole = CommittedState { index, state };
        let content = encode(&whole);
        let crc = crc32c::crc32c(&content);
        let bytes = [&[VERSION][..], &crc.to_le_bytes(), &content].concat();
        replace_file(disk, Path::new(NAME), &bytes)?;
        match disk.remove(Path::new(CHANGES)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(Self {
                state: whole.state,
                crc,
                whole_bytes: bytes.len() as u64,
                changes_bytes: 0,
            }),
        }
    }

    /// Writes what has changed, or the whole state once the changes are as large as that.
    pub(crate) fn update(
        mut self,
        disk: &dyn Disk,
        index: u64,
        state: &ClusterState,
    ) -> io::Result<Self> {
        // A program that is too old for a new version learns that from `agreed`.
        if state.version != self.state.version || self.changes_bytes >= self.whole_bytes {
            return Self::create(disk, index, state);
        }
        let record = state_changes::record(&self.state, state, index);
        let offset = self.changes_bytes;
        self.changes_bytes += record.len() as u64;
        let header = header(self.crc, self.changes_bytes);
        if offset == 0 {
            replace_file(disk, Path::new(CHANGES), &[header, record].concat())?;
        } else {
            let file = disk.open(Path::new(CHANGES))?;
            file.write_at(&record, HEADER_BYTES as u64 + offset)?;
            file.sync()?;
            file.write_at(&header, 0)?;
            file.sync()?;
        }
        self.state.clone_from(state);
        Ok(self)
    }
}

impl CommittedState {
    /// Reads the state from the files. Fails with [`io::ErrorKind::Unsupported`] if the cluster has
    /// an unsupported version.
    pub(super) fn read(disk: &dyn Disk) -> io::Result<Self> {
        let bytes = read_file(disk, NAME)?;
        let (crc, content) = match bytes.split_at_checked(PREFIX_BYTES) {
            Some(([VERSION, crc @ ..], content)) => (crc, content),
            _ => return Err(damaged(NAME)),
        };
        let actual = crc32c::crc32c(content);
        if *crc != actual.to_le_bytes() {
            return Err(damaged(NAME));
        }
        // Check the version first, because a later version's state may have unknown fields.
        if let Ok(AnyState { state }) = decode(content) {
            let supported = state.version.check();
            supported.map_err(|error| io::Error::new(io::ErrorKind::Unsupported, error))?;
        }
        let Self { index, mut state } =
            decode(content).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        let changed = match read_file(disk, CHANGES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            file => state_changes::replay(&mut state, changes_of(actual, &file?)?)?,
        };
        let index = changed.unwrap_or(index);
        Ok(Self { index, state })
    }

    /// Reads the state from the files, or returns `None` if they are missing or damaged.
    pub(crate) fn cached(disk: &dyn Disk) -> io::Result<Option<Self>> {
        match Self::read(disk) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Err(error),
            read => Ok(read.ok()),
        }
    }

    /// Writes this state to the files of a stopped node.
    pub(crate) fn cache(&self, disk: &dyn Disk) -> io::Result<()> {
        StateFile::create(disk, self.index, &self.state).map(drop)
    }
}

fn header(whole_crc: u32, len: u64) -> Vec<u8> {
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.put_u32_le(whole_crc);
    header.put_u64_le(len);
    header.put_u32_le(crc32c::crc32c(&header));
    header
}

/// Returns the complete changes in `file` that belong to the whole state with this checksum. A
/// crash may have left those of the previous one.
fn changes_of(whole_crc: u32, file: &[u8]) -> io::Result<&[u8]> {
    let split = file.split_at_checked(HEADER_BYTES);
    let (mut fields, changes) = split.ok_or_else(|| damaged(CHANGES))?;
    let crc = fields.get_u32_le();
    let len = fields.get_u64_le();
    match changes.get(..len as usize) {
        Some(changes) if file.starts_with(&header(crc, len)) => {
            Ok(if crc == whole_crc { changes } else { &[] })
        }
        _ => Err(damaged(CHANGES)),
    }
}

fn read_file(disk: &dyn Disk, name: &str) -> io::Result<Vec<u8>> {
    let file = disk.open(Path::new(name))?;
    read_exact_at(&*file, file.len()? as usize, 0)
}

fn damaged(name: &str) -> io::Error {
    let reason = format!("{name} is damaged or of another version");
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use weir_core::testing::{Keep, SimDisk};

    use super::*;
    use crate::state_changes::tests::with_tokens;

    /// Returns a small state that differs for each index.
    fn small(index: u64) -> ClusterState {
        let mut state = with_tokens(index..index + 3);
        state.access.text.clear();
        state.retention.rules.text.clear();
        state
    }

    #[test]
    fn a_power_cut_anywhere_leaves_the_last_written_state_or_the_next() {
        let disk = SimDisk::new();
        let mut file = StateFile::create(&disk, 0, &small(0)).unwrap();
        let mut rewrites = 0;
        for index in 1..12 {
            let before = disk.operations();
            file = file.update(&disk, index, &small(index)).unwrap();
            rewrites += usize::from(file.changes_bytes == 0);
            for at in before..=disk.operations() {
                for keep in [Keep::Nothing, Keep::Everything, Keep::Sampled(at as u64)] {
                    let found = CommittedState::read(&disk.after_power_cut(at, keep)).unwrap();
                    let oldest = index - u64::from(at < disk.operations());
                    assert!((oldest..=index).contains(&found.index), "{at}, {keep:?}");
                    assert_eq!(found.state, small(found.index), "{at}, {keep:?}");
                }
            }
        }
        assert!((2..6).contains(&rewrites), "{rewrites}");
    }

    #[test]
    fn damaged_changes_do_not_bring_back_an_earlier_state() {
        let disk = SimDisk::new();
        let file = StateFile::create(&disk, 0, &small(0)).unwrap();
        file.update(&disk, 1, &small(1)).unwrap();
        for at in 0..read_file(&disk, CHANGES).unwrap().len() as u64 {
            disk.flip_bits(Path::new(CHANGES), at, 1).unwrap();
            assert_eq!(CommittedState::cached(&disk).unwrap(), None, "{at}");
            disk.flip_bits(Path::new(CHANGES), at, 1).unwrap();
        }
        assert_eq!(CommittedState::read(&disk).unwrap().index, 1);
    }

    #[test]
    fn sign_ins_leave_the_whole_state_alone() {
        let state = |index| with_tokens(0..100 + index);
        let disk = SimDisk::new();
        let mut file = StateFile::create(&disk, 0, &state(0)).unwrap();
        let first = read_file(&disk, NAME).unwrap();
        for index in 1..=10 {
            file = file.update(&disk, index, &state(index)).unwrap();
        }
        assert!(read_file(&disk, NAME).unwrap() == first);
        assert!(CommittedState::read(&disk).unwrap().state == state(10));
    }
}
