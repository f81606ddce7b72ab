//! The Raft log and the snapshot of format 1.
//!
//! ```text
//! journal record   1 entry, 2 truncated after, 0x80 vote, 0x81 purged up to, 0x82 committed
//! snapshot         "WEIRSNAP" 1:u32, a frame with the header, frames with refs, an empty frame
//! frame            length u32, CRC-32C u32, a Raft value
//! ```

use std::{
    collections::{BTreeMap, VecDeque},
    fs::File,
    io::{self, BufReader, Read},
    iter,
    path::{Path, PathBuf},
    sync::Arc,
};

use weir_core::{NodeId, disk::RealDisk};
use weir_journal::{BadRecord, Journal, Position};
use weir_metadata::{Ref, RefKey};
use weir_raft::import::{self, Header, LogId, Marks, Payload};

use super::{
    damaged, list, u32_at,
    values::{self, decode},
};
use crate::data_dir::{RAFT, STATE};

const SNAPSHOT_PREFIX: &[u8; 12] = b"WEIRSNAP\x01\0\0\0";

/// Maximum size of a snapshot frame in format 1.
const MAX_FRAME_BYTES: u32 = 64 << 20;

/// The contents of a format 1 `raft/` directory.
pub(crate) struct RaftFiles {
    pub log: Log,
    pub snapshot: Option<Snapshot>,
}

/// The Raft log after replaying all journal records.
#[derive(Default)]
pub(crate) struct Log {
    pub marks: Marks,
    entries: VecDeque<Slot>,
    /// The journal, or `None` if the node has never started.
    journal: Option<Journal>,
}

struct Slot {
    index: u64,
    position: Position,
    /// The nodes in the Raft membership, if this is a membership entry.
    nodes: Option<Vec<u64>>,
}

/// The newest Raft snapshot of a format 1 directory.
pub(crate) struct Snapshot {
    pub header: Header,
    path: PathBuf,
}

impl RaftFiles {
    /// Reads the journal and the snapshot header. Fails if there is a gap between the snapshot and
    /// the log.
    pub(crate) fn open(data: &Path) -> io::Result<Self> {
        let dir = data.join(RAFT);
        let log = if !list(&dir.join("log"))?.is_empty() {
            Log::open(&dir)?
        } else if list(&data.join(STATE))?.is_empty() {
            Log::default()
        } else {
            return Err(damaged("the journal is missing"));
        };
        let mut snapshots = list(&dir.join("snapshots"))?;
        snapshots.retain(|path| path.extension().is_some_and(|end| end == "snapshot"));
        let snapshot = snapshots.pop().map(Snapshot::open).transpose()?;
        let covered = snapshot.as_ref().and_then(|snapshot| snapshot.header.last);
        let first = log.entries.front().map(|slot| slot.index);
        let next = log.marks.purged.map_or(0, |purged| purged.index + 1);
        if first.unwrap_or(next) > covered.map_or(0, |last| last.index + 1) {
            return Err(damaged("the snapshot that precedes the journal is missing"));
        }
        Ok(Self { log, snapshot })
    }

    /// Returns the nodes of the latest membership, or an empty list if the node has not seen one.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let of_snapshot = self.snapshot.iter().map(|Snapshot { header, .. }| {
            let index = header.membership_entry.map_or(0, |entry| entry.index);
            (index, header.membership.nodes.keys().copied().collect())
        });
        let slots = self.log.entries.iter();
        let of_log = slots.filter_map(|slot| Some((slot.index, slot.nodes.clone()?)));
        let (_, nodes): (u64, Vec<u64>) = of_snapshot.chain(of_log).max().unwrap_or_default();
        nodes.into_iter().map(NodeId).collect()
    }
}

impl Log {
    fn open(dir: &Path) -> io::Result<Self> {
        let mut log = Self::default();
        let mut replay = |position, kind, value: &[u8]| {
            let replayed = log.replay(position, kind, value);
            replayed.map_err(|error| BadRecord::Damaged(error.to_string()))
        };
        let journal = import::read_journal(Arc::new(RealDisk::new(dir)), &mut replay)?;
        log.journal = Some(journal);
        Ok(log)
    }

    fn replay(&mut self, position: Position, kind: u8, value: &[u8]) -> io::Result<()> {
        let log_id = || io::Result::Ok(decode::<Option<values::LogId>>(value)?.map(LogId::from));
        match kind {
            1 => {
                let (LogId { index, .. }, payload) = entry(value)?;
                let nodes = match payload {
                    Payload::Membership(membership) => Some(membership.nodes.into_keys().collect()),
                    _ => None,
                };
                self.entries.push_back(Slot {
                    index,
                    position,
                    nodes,
                });
            }
            2 => {
                let last = log_id()?.map(|last| last.index);
                self.entries.retain(|slot| Some(slot.index) <= last);
            }
            0x80 => self.marks.vote = Some(decode::<values::Vote>(value)?.into()),
            0x81 => {
                let purged = LogId::from(decode::<values::LogId>(value)?);
                self.entries.retain(|slot| slot.index > purged.index);
                self.marks.purged = self.marks.purged.max(Some(purged));
            }
            0x82 => self.marks.committed = log_id()?,
            _ => return Err(damaged(format!("records of kind {kind} are unknown"))),
        }
        Ok(())
    }

    pub(crate) fn entry_count(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Returns all log entries in order, including uncommitted ones.
    pub(crate) fn entries(&self) -> impl Iterator<Item = io::Result<(LogId, Payload)>> {
        self.journal.iter().flat_map(|journal| {
            let slots = self.entries.iter();
            slots.map(move |slot| entry(&journal.read(slot.position)?))
        })
    }
}

fn entry(value: &[u8]) -> io::Result<(LogId, Payload)> {
    let (id, payload): (values::LogId, values::Payload) = decode(value)?;
    Ok((id.into(), payload.into()))
}

type Row = (RefKey, Ref);

impl Snapshot {
    fn open(path: PathBuf) -> io::Result<Self> {
        let (header, _) = Self::begin(&path)?;
        let header = decode::<values::SnapshotHeader>(&header)?.into();
        Ok(Self { header, path })
    }

    /// Opens a snapshot, and returns its header frame and a reader positioned after it.
    fn begin(path: &Path) -> io::Result<(Vec<u8>, BufReader<File>)> {
        let mut file = BufReader::new(File::open(path)?);
        let mut prefix = [0; SNAPSHOT_PREFIX.len()];
        file.read_exact(&mut prefix)?;
        if prefix != *SNAPSHOT_PREFIX {
            return Err(damaged(format!("{} is not a snapshot", path.display())));
        }
        Ok((frame(&mut file)?, file))
    }

    /// Returns each ref once, in ascending key order.
    pub(crate) fn refs(&self) -> io::Result<impl Iterator<Item = io::Result<Row>>> {
        sorted(self.rows()?, self.rows()?)
    }

    fn rows(&self) -> io::Result<impl Iterator<Item = io::Result<Row>>> {
        let (_, mut file) = Self::begin(&self.path)?;
        let mut rows = Vec::<(values::RefKey, values::RefValue, u64)>::new().into_iter();
        let mut next = move || loop {
            if let Some((key, value, revision)) = rows.next() {
                return Ok(Some((key.into(), Ref::new(value.into(), revision))));
            }
            match &frame(&mut file)?[..] {
                [] => return Ok(None),
                value => rows = decode::<Vec<_>>(value)?.into_iter(),
            }
        };
        Ok(iter::from_fn(move || next().transpose()).fuse())
    }
}

fn frame(file: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut prefix = [0; 8];
    file.read_exact(&mut prefix)?;
    if u32_at(&prefix, 0) > MAX_FRAME_BYTES {
        return Err(damaged("a frame of the snapshot is too long"));
    }
    let mut content = vec![0; u32_at(&prefix, 0) as usize];
    file.read_exact(&mut content)?;
    if crc32c::crc32c(&content) == u32_at(&prefix, 4) {
        Ok(content)
    } else {
        Err(damaged("a checksum of the snapshot does not match"))
    }
}

/// Sorts the rows of a snapshot, given two passes over them. The rows are already in ascending
/// order, except that those which changed while the snapshot was written are appended, some as
/// duplicates. Only the appended rows are held in memory.
fn sorted<K: Ord, V>(
    first_pass: impl Iterator<Item = io::Result<(K, V)>>,
    second_pass: impl Iterator<Item = io::Result<(K, V)>>,
) -> io::Result<impl Iterator<Item = io::Result<(K, V)>>> {
    let mut ascending = 0;
    let mut previous = None;
    let mut late = BTreeMap::new();
    for row in first_pass {
        let (key, value) = row?;
        if late.is_empty() && previous.as_ref().is_none_or(|previous| *previous < key) {
            ascending += 1;
            previous = Some(key);
        } else {
            late.insert(key, value);
        }
    }
    let mut early = second_pass.take(ascending).peekable();
    Ok(iter::from_fn(move || {
        let Some((key, _)) = late.first_key_value() else {
            return early.next();
        };
        early.next_if(|row| row.as_ref().is_ok_and(|(early, _)| early == key));
        let before = early.next_if(|row| !row.as_ref().is_ok_and(|(early, _)| early > key));
        before.or_else(|| late.pop_first().map(Ok))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refs_that_changed_during_a_snapshot_are_merged_into_order() {
        let rows = [
            (2, 'a'),
            (4, 'a'),
            (6, 'a'),
            (1, 'b'),
            (4, 'b'),
            (5, 'b'),
            (7, 'b'),
        ];
        let pass = || rows.into_iter().map(Ok);
        let merged: io::Result<Vec<_>> = sorted(pass(), pass()).unwrap().collect();
        let expected = [(1, 'b'), (2, 'a'), (4, 'b'), (5, 'b'), (6, 'a'), (7, 'b')];
        assert_eq!(merged.unwrap(), expected);
    }
}
