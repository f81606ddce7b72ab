//! Import of a Raft log and a snapshot that were stored in another format.
//!
//! Terms, indices, the vote and uncommitted entries are preserved. To Raft an import is therefore
//! an ordinary restart: nodes that stopped at different positions need not agree on anything first.
//!
//! Everything written is verified by reading it back with the code that a node uses at startup.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use openraft::{
    EntryPayload, RaftLogReader,
    storage::{RaftLogStorage, RaftLogStorageExt},
};
use weir_core::disk::Disk;
use weir_journal::{Journal, JournalConfig, JournalError, Replay, dry_run::DryRun};
use weir_metadata::{
    ClusterState, Command, Ref, RefKey, RequestId,
    records::{Row, RowKey},
};

use super::{
    LogConfig, LogStore,
    codec::{self, Codec},
    ref_store,
    snapshot::{SnapshotFile, SnapshotHeader, Snapshots},
    types,
};

/// Number of bytes of encoded entries that are written with one sync.
const BATCH_BYTES: usize = 1 << 20;

/// Position of an entry in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LogId {
    pub term: u64,
    pub index: u64,
}

/// A node's Raft vote.
#[derive(Clone, Copy, Debug)]
pub struct Vote {
    pub term: u64,
    pub node: u64,
    /// `true` if a majority has granted the vote.
    pub committed: bool,
}

/// A Raft membership configuration.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The voter sets: normally one, and two during a membership change.
    pub voters: Vec<BTreeSet<u64>>,
    /// Peer addresses of voters and learners.
    pub nodes: BTreeMap<u64, String>,
}

/// The payload of a log entry.
#[derive(Clone, Debug)]
pub enum Payload {
    Blank,
    Command(RequestId, Box<Command>),
    Membership(Membership),
}

/// The metadata that a log stores in addition to its entries.
#[derive(Clone, Copy, Debug, Default)]
pub struct Marks {
    pub vote: Option<Vote>,
    /// The last entry that was purged from the log after a snapshot.
    pub purged: Option<LogId>,
    pub committed: Option<LogId>,
}

/// The data that a snapshot stores in addition to its refs.
#[derive(Clone, Debug)]
pub struct Header {
    pub last: Option<LogId>,
    /// The log entry that set `membership`.
    pub membership_entry: Option<LogId>,
    pub membership: Membership,
    pub state: ClusterState,
    /// Recently applied requests with their log indices, grouped into batches. Each batch is paired
    /// with its last index.
    pub recent: Vec<(u64, Vec<(u64, RequestId)>)>,
}

/// Opens the journal of a Raft log read-only: not even a torn tail is truncated. Blocks.
pub fn read_journal(disk: Arc<dyn Disk>, replay: Replay<'_>) -> Result<Journal, JournalError> {
    Journal::open(Arc::new(DryRun(disk)), JournalConfig::new("log"), replay)
}

/// Writes a Raft log to a disk that does not have one yet, and verifies it. Blocks.
pub async fn write_log(
    disk: Arc<dyn Disk>,
    marks: Marks,
    entries: impl Iterator<Item = io::Result<(LogId, Payload)>>,
) -> io::Result<()> {
    let vote = marks.vote.map(Vote::into_raft);
    let purged = marks.purged.map(LogId::into_raft);
    let committed = marks.committed.map(LogId::into_raft);
    let mut log = LogStore::open(Arc::clone(&disk), LogConfig::default())?;
    if let Some(purged) = purged {
        log.purge(purged).await?;
    }
    let mut written = Checksum::default();
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    let mut first = None;
    for entry in entries {
        let (id, payload) = entry?;
        first.get_or_insert(id.index);
        let entry = types::Entry {
            log_id: id.into_raft(),
            payload: match payload {
                Payload::Blank => EntryPayload::Blank,
                Payload::Command(request, command) => EntryPayload::Normal(types::Proposal {
                    request,
                    command: *command,
                }),
                Payload::Membership(members) => EntryPayload::Membership(members.into_raft()?),
            },
        };
        batch_bytes += written.add(&entry);
        batch.push(entry);
        if batch_bytes >= BATCH_BYTES {
            let appended = log.blocking_append(std::mem::take(&mut batch)).await;
            appended.map_err(io::Error::other)?;
            batch_bytes = 0;
        }
    }
    if !batch.is_empty() {
        log.blocking_append(batch).await.map_err(io::Error::other)?;
    }
    // Saved before the vote, so that the vote's sync makes both durable.
    log.save_committed(committed).await?;
    if let Some(vote) = &vote {
        log.save_vote(vote).await?;
    }
    drop(log);

    let mut log = LogStore::open(disk, LogConfig::default())?;
    let mut read = Checksum::default();
    let mut next = first.unwrap_or(0);
    loop {
        let entries = log.limited_get_log_entries(next, u64::MAX).await?;
        let Some(last) = entries.last() else { break };
        next = last.log_id.index + 1;
        for entry in &entries {
            read.add(entry);
        }
    }
    let is_same = read == written
        && log.read_vote().await? == vote
        && log.read_committed().await? == committed
        && log.get_log_state().await?.last_purged_log_id == purged;
    verified(is_same, "Raft log")
}

/// Writes and verifies a snapshot, and returns the number of refs in it. `refs` must be sorted by
/// key in ascending order. Blocks.
pub fn write_snapshot(
    disk: Arc<dyn Disk>,
    header: Header,
    refs: impl Iterator<Item = io::Result<(RefKey, Ref)>>,
) -> io::Result<u64> {
    let header = header.into_raft()?;
    let snapshots = Snapshots::open(disk)?;
    let mut written = Checksum::default();
    let refs = refs.inspect(|row| {
        if let Ok(row) = row {
            written.add(row);
        }
    });
    let file = publish_snapshot(&snapshots, &header, refs.map(|row| row.map(Row::of_ref)))?;

    let (read_header, frames) = snapshots.read(&file)?;
    let mut read = Checksum::default();
    let mut previous = None;
    let mut is_sorted = true;
    for frame in frames {
        for row in frame? {
            let (RowKey::Ref(key), Row::Ref(found)) = row else {
                continue;
            };
            let row = (key, found);
            read.add(&row);
            is_sorted &= previous.is_none_or(|previous| previous < row.0);
            previous = Some(row.0);
        }
    }
    let is_same = read == written && read_header == header;
    verified(is_same && is_sorted, "snapshot")?;
    Ok(read.values)
}

/// Writes a snapshot durably, without reading it back. Blocks.
pub(super) fn publish_snapshot(
    snapshots: &Snapshots,
    header: &SnapshotHeader,
    rows: impl Iterator<Item = io::Result<(RowKey, Row)>>,
) -> io::Result<SnapshotFile> {
    let mut writer = snapshots.write(header)?;
    for row in rows {
        writer.push(row?)?;
    }
    snapshots.publish(&header.position, writer.finish()?)
}

fn verified(is_same: bool, what: &str) -> io::Result<()> {
    let differs = || io::Error::other(format!("the new {what} does not read back as written"));
    is_same.then_some(()).ok_or_else(differs)
}

/// Checksum of a sequence of values.
#[derive(Default, PartialEq, Eq)]
struct Checksum {
    values: u64,
    crc: u32,
}

impl Checksum {
    /// Adds a value to the checksum, and returns its encoded length.
    fn add(&mut self, value: &impl Codec) -> usize {
        let bytes = codec::encode(value);
        self.values += 1;
        self.crc = crc32c::crc32c_append(self.crc, &bytes);
        bytes.len()
    }
}

impl Header {
    pub(super) fn into_raft(self) -> io::Result<SnapshotHeader> {
        let membership_entry = self.membership_entry.map(LogId::into_raft);
        let membership = self.membership.into_raft()?;
        Ok(SnapshotHeader {
            position: ref_store::Position {
                last: self.last.map(LogId::into_raft),
                membership: types::StoredMembership::new(membership_entry, membership),
                checksum: None,
            },
            state: self.state,
            recent: self.recent,
        })
    }
}

impl LogId {
    pub(super) fn into_raft(self) -> types::LogId {
        types::LogId::new(types::CommittedLeaderId::new(self.term), self.index)
    }
}

impl Vote {
    fn into_raft(self) -> types::Vote {
        if self.committed {
            types::Vote::new_committed(self.term, self.node)
        } else {
            types::Vote::new(self.term, self.node)
        }
    }
}

impl Membership {
    fn into_raft(self) -> io::Result<types::Membership> {
        if self.voters.is_empty() && self.nodes.is_empty() {
            return Ok(types::Membership::default());
        }
        let node = |(id, peer_address)| (id, types::RaftNode { peer_address });
        let nodes: BTreeMap<_, _> = self.nodes.into_iter().map(node).collect();
        types::Membership::new(self.voters, nodes).map_err(io::Error::other)
    }
}
