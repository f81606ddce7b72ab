//! Lease journal: leases and marks of retention passes on disk, so that they survive a crash.
//!
//! The lease of each blob is in memory. An upload's is also in its record, and
//! a checkpoint has all of them. What was extended since the last checkpoint is
//! in a journal here, so that after a crash a full store goes on evicting what
//! was idle before it, and keeps what was in use.
//!
//! ```text
//! record:  version u8 │ zero u8 │ packed keyspace [6] │ retention pass u32 │ store time u32 │
//!          for each blob: first 16 bytes of its hash, end of its lease u32
//! ```
//!
//! The pass is 0 in a record of leases. Otherwise it keeps the blobs, and no lease is
//! meant.
//!
//! `leases.kept` names the checkpoint that the journal goes on from. Without it, or
//! without that checkpoint, leases from before the start are not known, and every
//! blob counts as leased for as long as one may have been. It is removed as soon as
//! there is no space to write leases, and comes back with the next checkpoint.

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
    journal::{Journal, JournalConfig, JournalError},
};

pub(crate) use self::write::Leases;
use crate::{
    error::{OpenError, UnknownFormat},
    index::Index,
    layout::{Prefix, u32_at},
    lease_state::{LeaseState, Renewal},
    volume::Volume,
};

const DIR: &str = "leases";

const KIND: NonZeroU8 = NonZeroU8::MIN;
/// 1: with version and keyspace.
const VERSION: u8 = 1;
const HEAD: usize = 16;
const ENTRY: usize = size_of::<Prefix>() + 4;

/// Bytes of one file of the journal: some 200,000 renewals.
const FILE_BYTES: u64 = 4 << 20;

/// Renewals in one record: 10 MiB, a third of the longest.
const RENEWAL_BATCH_SIZE: usize = 512 << 10;

/// Renewals by reads that wait to be written.
const QUEUED_MAX: usize = 4_096;

/// Seconds that store time may lose in a crash, while anything is leased.
const CLOCK_STEP: u32 = 60;

/// Lease renewals since the last checkpoint, and their journal.
pub(crate) struct JournalState {
    /// None while there is no space for it. A blocking mutex: held to copy a handle.
    journal: Mutex<Option<Journal>>,
    /// Renewals by reads, not written yet. A blocking mutex: held to add and to take.
    queued: Mutex<Vec<Renewal>>,
    /// `true` if renewals by reads found no space since the last checkpoint began. The next one
    /// has them.
    overflowed: AtomicBool,
    /// Bytes that the journal has grown by since the last checkpoint.
    written: AtomicU64,
    /// Number of the last checkpoint.
    checkpoint: AtomicU64,
    /// `true` while the marker file exists. A blocking mutex: held while the file is
    /// written or removed, by threads that may block and where the disk has failed.
    marked: Mutex<bool>,
    /// Store time from which a checkpoint may be requested again.
    next_try: AtomicU32,
    /// Newest store time on disk, and the end of the last lease.
    time: AtomicU32,
    last_end: AtomicU32,
}

/// Result of replaying the journal at the start.
pub(crate) struct RestoredLeases {
    /// `true` if all leases from before the start are known.
    pub(crate) complete: bool,
    /// Newest store time in it.
    pub(crate) time: u32,
}

impl JournalState {
    pub(crate) fn new() -> Self {
        Self {
            journal: Mutex::new(None),
            queued: Mutex::new(Vec::new()),
            overflowed: AtomicBool::new(false),
            written: AtomicU64::new(0),
            checkpoint: AtomicU64::new(0),
            marked: Mutex::new(false),
            next_try: AtomicU32::new(0),
            time: AtomicU32::new(0),
            last_end: AtomicU32::new(0),
        }
    }

    /// Opens the journal and replays it into the index; begins a new one if it does
    /// not continue `checkpoint`, the number of the one that the index was filled
    /// from.
    pub(crate) fn open(
        &self,
        volume: &Volume,
        index: &Index,
        segment_bytes: u64,
        checkpoint: Option<u64>,
    ) -> Result<RestoredLeases, OpenError> {
        let disk = &*volume.disk;
        let marker =
            marker::read(disk).map_err(OpenError::io("cannot read the marker of leases"))?;
        let loaded = checkpoint.unwrap_or(0);
        self.checkpoint
            .store(loaded.max(marker.unwrap_or(0)), Relaxed);
        if marker.is_some_and(|marker| marker <= loaded) {
            let (mut time, mut unknown) = (0, None);
            let mut replay = |payload: &[u8]| match replay_record(index, payload) {
                Ok(written) => time = time.max(written),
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
                    tracing::warn!(error, "leases from before the start are unknown");
                }
            }
        }
        let doing = "cannot begin a journal of leases";
        marker::remove(disk)
            .and_then(|()| clear(disk))
            .map_err(OpenError::io(doing))?;
        // In an empty store nothing is leased: from here on all leases are known.
        let complete = index.counts().totals().0 == 0;
        let begun = self.begin(volume, segment_bytes, &mut |_| {});
        let begun = begun.map_err(|error| match shortage(&error) {
            Some(source) => io::Error::new(source.kind(), describe(&error)),
            None => io::Error::other(describe(&error)),
        });
        let marked = begun.and_then(|()| match complete {
            true => marker::write(disk, loaded),
            false => Ok(()),
        });
        match marked {
            Ok(()) => *self.marked() = complete,
            // It is tried again with the next checkpoint.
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

/// Encodes what was made at store time `now`: leases or, with a pass, marks of it.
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

/// Replays a record into the index; returns its store time.
fn replay_record(index: &Index, payload: &[u8]) -> Result<u32, UnknownFormat> {
    if payload.len() < HEAD || payload[0] != VERSION {
        let version = payload.first().copied().unwrap_or(0);
        return Err(UnknownFormat::Version(version.into()));
    }
    Keyspace::unpack_at(payload, 2)?;
    let (pass, time) = (u32_at(payload, 8), u32_at(payload, 12));
    for entry in payload[HEAD..].chunks_exact(ENTRY) {
        let mut prefix = Prefix::default();
        prefix.copy_from_slice(&entry[..size_of::<Prefix>()]);
        let lease_end = u32_at(entry, size_of::<Prefix>());
        let written = match pass {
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

/// Lack of space, or of file handles, behind an error of the journal.
fn shortage(error: &JournalError) -> Option<&io::Error> {
    match error {
        JournalError::Fenced { source, .. } | JournalError::Io { source, .. } => {
            Some(&**source).filter(|source| is_shortage(source))
        }
        _ => None,
    }
}

/// Message of a journal error. That of [`JournalError`] itself speaks of Raft's
/// votes.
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
        // The lease is that of the bytes, in every namespace that has them.
        let both = [digest, digest.within(Keyspace::of_namespace(7))];
        for digest in both {
            index.put_large(
                digest,
                FileExtent::of_upload(digest.size).unwrap(),
                LeaseState::default(),
            );
        }
        assert_eq!(replay_record(&index, &record), Ok(7));
        for digest in both {
            let restored = index.lease_state(&digest).map(|held| held.lease_end);
            assert_eq!(restored, Some(900));
        }
        let marks = encode_record(&[renewal], 5, 8);
        let head = [1, 0, 1, 1, 0, 0, 0, 0, 5, 0, 0, 0, 8, 0, 0, 0];
        assert_eq!(marks, [&head[..], &[0xab; 16], &[0; 4]].concat());
        assert_eq!(replay_record(&index, &marks), Ok(8));
        let expected = LeaseState {
            pass: 5,
            ..LeaseState::used(7, 900)
        };
        assert_eq!(index.lease_state(&digest), Some(expected));
        let changed = |at: usize, to: u8| {
            let mut record = record.clone();
            record[at] = to;
            replay_record(&index, &record).unwrap_err()
        };
        assert_eq!(changed(0, 9), UnknownFormat::Version(9));
        for (at, to) in [(2, 9), (3, 2)] {
            let unknown = changed(at, to);
            assert!(matches!(unknown, UnknownFormat::Keyspace(_)), "{unknown}");
        }
    }
}
