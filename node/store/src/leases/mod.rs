//! The lease journal, which stores leases and retention marks on disk so that they survive a crash.
//!
//! The lease of each blob is held in memory. An upload's initial lease is also in its record, and a
//! checkpoint contains all leases. Extensions since the last checkpoint are written to this
//! journal, so that after a crash a full store can still evict idle blobs while protecting those
//! that were in use.
//!
//! ```text
//! record:  version u8 │ zero u8 │ packed keyspace [6] │ retention pass u32 │ store time u32 │
//!          for each blob: first 16 bytes of its hash, end of its lease u32
//! ```
//!
//! The pass is 0 in a record of leases. Otherwise the record marks the blobs as retained by that
//! pass, and its lease field is unused.
//!
//! `leases.kept` names the checkpoint that the journal continues from. Without that file, or
//! without that checkpoint, the leases from before the start are unknown, and every blob counts as
//! leased for one full lease. The file is removed as soon as there is no space to write leases, and
//! is written again with the next checkpoint.

pub(crate) mod marker;
mod write;

use std::{
    io,
    num::NonZeroU8,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
};

use parking_lot::{Mutex, MutexGuard};
use weir_core::{
    Keyspace,
    disk::{Disk, is_full, is_shortage},
};
use weir_journal::{Journal, JournalConfig, JournalError};

pub(crate) use self::write::Leases;
use crate::{
    error::{OpenError, UnknownFormat},
    index::Index,
    layout::{Prefix, checkpoint::Head, u32_at},
    lease_state::{LeaseState, Renewal},
    volume::Volume,
};

const DIR: &str = "leases";

const KIND: NonZeroU8 = NonZeroU8::MIN;
/// The format version of a journal record. Version 1 added the version and keyspace fields.
const VERSION: u8 = 1;
const HEAD: usize = 16;
const ENTRY: usize = size_of::<Prefix>() + 4;

/// The size of one journal file, which holds about 200,000 renewals.
const FILE_BYTES: u64 = 4 << 20;

/// Maximum number of renewals in one record. That is 10 MiB, a third of the journal's maximum
/// record size.
const RENEWAL_BATCH_SIZE: usize = 512 << 10;

/// The number of queued renewals at which the queue is flushed to the journal.
const QUEUED_MAX: usize = 4_096;

/// The interval in seconds at which the store time is saved while any blob is leased. A crash sets
/// the store time back by at most this much.
const CLOCK_STEP: u32 = 60;

/// Lease renewals since the last checkpoint, and their journal.
pub(crate) struct JournalState {
    /// The open journal, or `None` while there is no space for it. The blocking mutex is held only
    /// to copy the handle.
    journal: Mutex<Option<Journal>>,
    /// Renewals caused by reads that have not been written yet. The blocking mutex is held only to
    /// add or take entries.
    queued: Mutex<Vec<Renewal>>,
    /// `true` if a checkpoint has been requested since the last one started.
    is_checkpoint_requested: AtomicBool,
    /// The number of bytes written to the journal since the last checkpoint.
    written: AtomicU64,
    /// The sequence number of the last checkpoint.
    checkpoint: AtomicU64,
    /// `true` while the marker file exists. This blocking mutex is held while the file is written
    /// or removed, either by a thread that may block or after a disk failure.
    marked: Mutex<bool>,
    /// The earliest store time at which another checkpoint may be requested.
    next_try: AtomicU32,
    /// The latest store time that has been written to disk. `last_end` is the latest lease expiry
    /// written.
    time: AtomicU32,
    last_end: AtomicU32,
}

/// The result of replaying the journal at startup.
pub(crate) struct RestoredLeases {
    /// `true` if all leases from before the start are known.
    pub(crate) complete: bool,
    /// The latest store time found in the journal.
    pub(crate) time: u32,
}

impl JournalState {
    pub(crate) fn new() -> Self {
        Self {
            journal: Mutex::new(None),
            queued: Mutex::new(Vec::new()),
            is_checkpoint_requested: AtomicBool::new(false),
            written: AtomicU64::new(0),
            checkpoint: AtomicU64::new(0),
            marked: Mutex::new(false),
            next_try: AtomicU32::new(0),
            time: AtomicU32::new(0),
            last_end: AtomicU32::new(0),
        }
    }

    /// Requests a checkpoint that begins after the store time `time`.
    pub(crate) fn request_checkpoint_after(&self, time: u32) {
        self.next_try.store(time + 1, Relaxed);
        self.request_checkpoint();
    }

    pub(crate) fn request_checkpoint(&self) {
        self.is_checkpoint_requested.store(true, Relaxed);
    }

    /// Opens the journal and replays it into the index. `checkpoint` is the head of the
    /// checkpoint that the index was loaded from. If the journal does not continue that checkpoint,
    /// starts a new journal.
    pub(crate) fn open(
        &self,
        volume: &Volume,
        index: &Index,
        segment_bytes: u64,
        checkpoint: Option<&Head>,
    ) -> Result<RestoredLeases, OpenError> {
        let disk = &*volume.disk;
        let marker = marker::read(disk).map_err(OpenError::io("cannot read the lease marker"))?;
        let (loaded, loaded_time) = checkpoint.map_or((0, 0), |head| (head.number, head.time));
        self.checkpoint
            .store(loaded.max(marker.unwrap_or(0)), Relaxed);
        if marker.is_some_and(|marker| marker <= loaded) {
            let mut time = 0;
            let mut unknown = None;
            let mut replay = |payload: &[u8]| match replay_record(index, payload, loaded_time) {
                Ok(written) => {
                    time = time.max(written);
                    // Otherwise the journal of a node that often crashes would keep growing.
                    self.written.fetch_add(payload.len() as u64, Relaxed);
                }
                Err(error) => unknown = Some(error),
            };
            let begun = self.begin(volume, segment_bytes, &mut replay);
            if let Err(JournalError::UnknownVersion { found, .. }) = begun {
                unknown = Some(UnknownFormat::Version(found));
            }
            if let Some(unknown) = unknown {
                return Err(unknown.into());
            }
            match begun {
                Ok(()) => {
                    *self.marked() = true;
                    return Ok(RestoredLeases {
                        complete: true,
                        time,
                    });
                }
                Err(error) => {
                    let error = describe(&error);
                    tracing::warn!(
                        error,
                        "cannot read the lease journal; leases granted before this start are \
                         unknown"
                    );
                }
            }
        }
        let doing = "cannot create the lease journal";
        marker::remove(disk)
            .and_then(|()| clear(disk))
            .map_err(OpenError::io(doing))?;
        // An empty store has no leases, so none can be missing.
        let complete = index.counts().totals().0 == 0;
        let begun = self.begin(volume, segment_bytes, &mut |_| {});
        let begun = begun.map_err(|error| match shortage(&error) {
            Some(source) => io::Error::new(source.kind(), describe(&error)),
            None => io::Error::other(describe(&error)),
        });
        let marked = begun.and_then(|()| {
            if complete {
                marker::write(disk, loaded)
            } else {
                Ok(())
            }
        });
        match marked {
            Ok(()) => *self.marked() = complete,
            // The next checkpoint tries again.
            Err(error) if is_full(&error) => tracing::warn!(%error, doing),
            Err(error) => return Err(OpenError::io(doing)(error)),
        }
        Ok(RestoredLeases { complete, time: 0 })
    }

    fn begin(
        &self,
        volume: &Volume,
        segment_bytes: u64,
        replay: &mut dyn FnMut(&[u8]),
    ) -> Result<(), JournalError> {
        let config = JournalConfig {
            dir: DIR.into(),
            segment_bytes: FILE_BYTES.min(segment_bytes),
        };
        let opened = Journal::open(Arc::clone(&volume.disk), config, &mut |_, _, payload| {
            replay(payload);
            Ok(())
        })?;
        *self.journal.lock() = Some(opened);
        Ok(())
    }

    fn marked(&self) -> MutexGuard<'_, bool> {
        self.marked.lock()
    }

    fn queued(&self) -> MutexGuard<'_, Vec<Renewal>> {
        self.queued.lock()
    }
}

/// Encodes a journal record for renewals made at store time `now`. It holds leases if `pass` is 0,
/// and otherwise the marks of that pass.
fn encode_record(renewals: &[Renewal], pass: u32, now: u32) -> Vec<u8> {
    let mut payload = Vec::with_capacity(HEAD + renewals.len() * ENTRY);
    payload.extend_from_slice(&[VERSION, 0]);
    payload.extend_from_slice(&Keyspace::SHARED.pack());
    payload.extend_from_slice(&pass.to_le_bytes());
    payload.extend_from_slice(&now.to_le_bytes());
    for Renewal { digest, unsaved } in renewals {
        let lease_end = if pass == 0 { unsaved.lease_end } else { 0 };
        payload.extend_from_slice(&digest.hash[..size_of::<Prefix>()]);
        payload.extend_from_slice(&lease_end.to_le_bytes());
    }
    payload
}

/// Replays a record into the index, and returns the record's store time.
///
/// The checkpoint has the uses from before `checkpoint_time`, and they may have been aged there.
fn replay_record(
    index: &Index,
    payload: &[u8],
    checkpoint_time: u32,
) -> Result<u32, UnknownFormat> {
    if payload.len() < HEAD || payload[0] != VERSION {
        let version = payload.first().copied().unwrap_or(0);
        return Err(UnknownFormat::Version(version.into()));
    }
    Keyspace::unpack_at(payload, 2)?;
    let pass = u32_at(payload, 8);
    let time = u32_at(payload, 12);
    for entry in payload[HEAD..].as_chunks::<ENTRY>().0 {
        let mut prefix = Prefix::default();
        prefix.copy_from_slice(&entry[..size_of::<Prefix>()]);
        let lease_end = u32_at(entry, size_of::<Prefix>());
        let written = match pass {
            0 if time < checkpoint_time => LeaseState::used(0, lease_end),
            0 => LeaseState::used(time, lease_end),
            pass => LeaseState {
                pass,
                ..LeaseState::default()
            },
        };
        index.restore_lease(&prefix, written);
    }
    Ok(time)
}

/// Removes the journal's files.
fn clear(disk: &dyn Disk) -> io::Result<()> {
    let dir = Path::new(DIR);
    match disk.list(dir) {
        Ok(files) => files
            .iter()
            .try_for_each(|file| disk.remove(&dir.join(&file.name)))
            .and_then(|()| disk.sync_dir(dir)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the I/O error behind a journal error, if the cause is a shortage of disk space or file
/// descriptors.
fn shortage(error: &JournalError) -> Option<&io::Error> {
    match error {
        JournalError::Fenced { source, .. } | JournalError::Io { source, .. } => {
            Some(&**source).filter(|source| is_shortage(source))
        }
        _ => None,
    }
}

/// Formats a journal error. The message of [`JournalError`] itself is not used, because it refers
/// to Raft votes.
fn describe(error: &JournalError) -> String {
    match error {
        JournalError::Damaged { file, offset, what } => {
            format!("{} is damaged at offset {offset}: {what}", file.display())
        }
        JournalError::Fenced { doing, source } => format!("{doing}: {source}"),
        JournalError::Io { doing, source, .. } => format!("{doing}: {source}"),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use weir_core::Digest;

    use super::*;
    use crate::{layout::FileExtent, lease_state::Unsaved};

    #[test]
    fn records_stay_as_they_are_and_unknown_ones_are_refused() {
        let digest = Digest {
            hash: [0xab; 32],
            size: 5 << 20,
            ..Digest::EMPTY
        };
        let unsaved = Unsaved {
            lease_end: 900,
            pass: 5,
        };
        let renewal = Renewal { digest, unsaved };
        let record = encode_record(&[renewal], 0, 7);
        let head = [1, 0, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0];
        let expected = [&head[..], &[0xab; 16], &[0x84, 3, 0, 0]].concat();
        assert_eq!(record, expected);
        let index = Index::new();
        // The journal identifies blobs by hash prefix, so the lease applies in every namespace that
        // has the blob.
        let both = [digest, digest.within(Keyspace::of_namespace(7))];
        for digest in both {
            index.put_large(
                digest,
                FileExtent::of_upload(digest.size).unwrap(),
                LeaseState::default(),
            );
        }
        assert_eq!(replay_record(&index, &record, 0), Ok(7));
        for digest in both {
            let restored = index.lease_state(&digest).map(|held| held.lease_end);
            assert_eq!(restored, Some(900));
        }
        let marks = encode_record(&[renewal], 5, 8);
        let head = [1, 0, 1, 1, 0, 0, 0, 0, 5, 0, 0, 0, 8, 0, 0, 0];
        assert_eq!(marks, [&head[..], &[0xab; 16], &[0; 4]].concat());
        assert_eq!(replay_record(&index, &marks, 0), Ok(8));
        let expected = LeaseState {
            pass: 5,
            ..LeaseState::used(7, 900)
        };
        assert_eq!(index.lease_state(&digest), Some(expected));
        let changed = |at: usize, to: u8| {
            let mut record = record.clone();
            record[at] = to;
            replay_record(&index, &record, 0).unwrap_err()
        };
        assert_eq!(changed(0, 9), UnknownFormat::Version(9));
        for (at, to) in [(2, 9), (3, 2)] {
            let unknown = changed(at, to);
            assert!(matches!(unknown, UnknownFormat::Keyspace(_)), "{unknown}");
        }
    }
}
