//! Recovery at startup: rebuilds the index from the checkpoint, the segments and the files.
//!
//! The data on disk is authoritative. A torn write is dropped. A damaged record is quarantined and
//! affects no other record. Everything that recovery makes visible is synced first, because if only
//! the process crashed, the data may still be only in the kernel's page cache.
//!
//! Only a clean stop proves that nothing is missing. After a crash, a lost segment looks like an
//! evicted one, a damaged last record like a torn write, and a lost new file like nothing at all. So
//! every other start counts as a possible loss, and the node checks its pinned refs.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    path::Path,
    sync::{Arc, atomic::Ordering::SeqCst},
};

use weir_core::{
    Digest,
    disk::{DiskFile, is_process_limit, read_exact_at},
};

use crate::{
    absent::Absent,
    clean_stop,
    clock::{Clock, INITIAL_TIME, TIME_MAX},
    config::StoreConfig,
    error::{OpenError, UnknownFormat},
    files::{self, FileNames},
    index::{Index, SmallEntry},
    layout::{
        Extent, FileExtent, Location, SmallKey,
        checkpoint::{self, Head, Section},
        prefix_of,
        scan::{ScanItem, Scanned, Verify, is_unwritten, scan},
        segment::{self, SEGMENT_HEADER},
        trailer,
    },
    lease_state::LeaseState,
    leases::{JournalState, Leases},
    maintenance_queue::MaintenanceQueue,
    quarantine::Quarantine,
    segments::{self, Segment, Segments},
    volume::Volume,
};

/// A start that scans more segments than this requests a checkpoint. A node in a crash loop never
/// writes enough in one run to cause one, and its starts would get slower and slower.
const MAX_SCANNED_SEGMENTS: usize = 64;

/// Maximum number of missing or truncated files that a start names in its log.
const MAX_LOGGED_LOSSES: usize = 20;

/// The information that recovery collects in addition to the index.
#[derive(Debug, Default)]
struct Findings {
    /// The latest store time found on disk.
    time: u32,
    /// The number of damaged records and files.
    bad: u64,
    /// The extents and leases of the large blobs in the checkpoint. The files on disk decide which
    /// blobs exist. Each file that is found is removed from this map.
    large: HashMap<Digest, (FileExtent, LeaseState)>,
    /// The checkpoint's leases for small blobs whose segment no longer exists. If such a blob was
    /// rewritten, its new record may have an older lease, and has no retention mark.
    displaced: Vec<(SmallKey, LeaseState)>,
    /// The segments that the checkpoint lists, but that do not exist.
    absent: Absent,
    /// The number of blobs that the checkpoint lists beyond the end of each truncated segment.
    truncated: BTreeMap<u32, u64>,
    /// Records whose timestamps a client may have forged, each with its claimed write time and
    /// lease state.
    untrusted: Vec<(Digest, u32, LeaseState)>,
}

impl Findings {
    /// Returns `true` if a listed record lies within its segment, whose length is `len`. Otherwise
    /// counts it.
    fn is_on_disk(&mut self, extent: Extent, len: Option<&u64>) -> bool {
        let lost = match len {
            Some(len) if extent.range().end <= *len => return true,
            Some(_) => &mut self.truncated,
            None => &mut self.absent.segments,
        };
        *lost.entry(extent.location.segment).or_default() += 1;
        false
    }
}

/// The parts of a store that recovery restores from the disk.
pub(crate) struct Recovered {
    /// Store time at which `clock` started.
    pub(crate) time: u32,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) names: Arc<FileNames>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) maintenance: Arc<MaintenanceQueue>,
    pub(crate) quarantine: Arc<Quarantine>,
}

/// Recovers the store on a volume, or creates an empty one. At most `open_segments` segments keep
/// their file open.
pub(crate) fn recover(
    config: &StoreConfig,
    volume: &Arc<Volume>,
    open_segments: usize,
) -> Result<Recovered, OpenError> {
    let index = Arc::new(Index::new());
    let names = Arc::new(FileNames::new());
    let segments = Arc::new(Segments::new(volume.disk.clone(), open_segments));
    let maintenance = Arc::new(MaintenanceQueue::default());
    let quarantine = Arc::new(Quarantine::new(
        volume.clone(),
        index.clone(),
        names.clone(),
        maintenance.clone(),
    ));
    let journal = JournalState::new();
    let recovery = Recovery {
        volume,
        index: &index,
        segments: &segments,
        quarantine: &quarantine,
    };
    recovery.create_directories()?;
    let time = recovery.run(&journal, config.segment_bytes)?;
    let clock = Arc::new(Clock::from(time));
    let leases = Arc::new(Leases {
        durability: config.durability,
        segment_bytes: config.segment_bytes,
        volume: volume.clone(),
        clock: clock.clone(),
        index: index.clone(),
        state: journal,
    });
    Ok(Recovered {
        time,
        clock,
        index,
        names,
        segments,
        leases,
        maintenance,
        quarantine,
    })
}

struct Recovery<'a> {
    volume: &'a Volume,
    index: &'a Index,
    segments: &'a Segments,
    quarantine: &'a Quarantine,
}

impl Recovery<'_> {
    /// Creates missing directories of the store.
    fn create_directories(&self) -> Result<(), OpenError> {
        let disk = &*self.volume.disk;
        for dir in [
            segments::DIR,
            files::DIR,
            files::TEMP_DIR,
            files::QUARANTINE_DIR,
        ] {
            disk.create_dir(Path::new(dir))
                .map_err(OpenError::io("cannot create the store's directories"))?;
        }
        disk.sync_dir(Path::new(""))
            .map_err(OpenError::io("cannot create the store's directories"))
    }

    /// Fills the index and opens the lease journal. Returns the store time to continue from.
    fn run(&self, journal: &JournalState, segment_bytes: u64) -> Result<u32, OpenError> {
        let mut findings = Findings::default();
        self.sweep_uploads()?;
        let found = self.find_segments()?;
        let lens: HashMap<u32, u64> = found.clone().into_iter().collect();
        let base = self.load_checkpoint(&lens, &mut findings)?;
        let increment = match &base {
            Some(base) => self.load_increment(base, &lens, &mut findings)?,
            None => None,
        };
        if increment.is_some() {
            // Otherwise the increments of a node that restarts often would keep growing.
            journal.request_checkpoint();
        }
        let head = increment.or(base);
        let newest = found.keys().next_back().copied();
        // Formats change over time, so the first and the last of the segments that the checkpoint
        // covers stand for those between them.
        let uncovered = head.as_ref().map_or(0, |head| head.position.segment);
        if found.range(uncovered..).count() > MAX_SCANNED_SEGMENTS {
            journal.request_checkpoint();
        }
        let mut covered = found.range(..uncovered);
        let ends = [covered.next(), covered.next_back()].into_iter().flatten();
        for (number, _) in ends.chain(found.range(uncovered..)) {
            self.check_version(*number)?;
        }
        let was_clean = self.mark_open(head.as_ref())?;
        for (number, len) in found {
            let newest = newest == Some(number);
            self.recover_segment(number, len, newest, head.as_ref(), &mut findings)?;
        }
        for (key, lease_state) in std::mem::take(&mut findings.displaced) {
            self.index.restore_lease_of(&key.digest(), lease_state);
        }
        self.recover_files(&mut findings)?;
        self.report_losses(was_clean, &mut findings);

        let restored = journal.open(self.volume, self.index, segment_bytes, base.as_ref())?;
        findings.time = findings.time.max(restored.time);
        if self.index.counts().totals().0 == 0 || !findings.untrusted.is_empty() {
            findings.time = findings.time.max(INITIAL_TIME);
        }
        self.restore_untrusted(&findings);
        match head {
            _ if !restored.complete => {
                tracing::warn!("the leases are unknown; nothing is evicted for one lease period");
                self.index.set_crashed(findings.time);
            }
            Some(head) => self.index.restore_lease_floor(head.lease_floor, head.time),
            None => {}
        }
        if findings.bad > 0 {
            tracing::error!(bad = findings.bad, "damaged blobs found in the store");
        }
        Ok(findings.time)
    }

    /// Removes the marker of a clean stop. Returns `true` if it named the checkpoint `head`.
    fn mark_open(&self, head: Option<&Head>) -> Result<bool, OpenError> {
        let disk = &*self.volume.disk;
        let mark = || {
            let stopped = clean_stop::read(disk)?;
            let was_clean = head.is_some_and(|head| stopped == Some(head.number));
            if !was_clean || clean_stop::has_unchecked_loss(disk)? {
                self.quarantine.suspect_loss();
            }
            clean_stop::remove(disk).map(|()| was_clean)
        };
        mark().map_err(OpenError::io("cannot mark the store as open"))
    }

    /// Reports what the checkpoint lists, but the disk does not have.
    fn report_losses(&self, was_clean: bool, findings: &mut Findings) {
        let mut absent = std::mem::take(&mut findings.absent);
        absent.files.extend(findings.large.keys());
        if !was_clean && absent.count() > 0 {
            tracing::info!(
                segments = absent.segments.len(),
                files = absent.files.len(),
                "the store was not closed cleanly; files of its checkpoint were evicted or are lost"
            );
            absent = Absent::default();
        }
        let count = absent.count() + findings.truncated.len() as u64;
        if count == 0 {
            return;
        }
        let truncated = findings.truncated.iter().map(|(number, blobs)| {
            let path = segments::path(*number);
            format!("{} is truncated by {blobs} blobs", path.display())
        });
        let losses = truncated.chain(absent.descriptions());
        let first = Vec::from_iter(losses.take(MAX_LOGGED_LOSSES)).join("; ");
        tracing::error!(files = count, first, "the volume has lost stored blobs");
        self.quarantine.note_lost(count);
        // The next checkpoint must be a whole one, because an increment cannot remove entries.
        self.index.unsaved_damage.fetch_add(1, SeqCst);
    }

    /// Restores the last use and lease of records with untrusted timestamps. They do not advance
    /// the store time: a record that claims a later time counts as written now.
    fn restore_untrusted(&self, findings: &Findings) {
        let now = findings.time;
        for (digest, time, claimed) in &findings.untrusted {
            let ahead = time.saturating_sub(now);
            let lease_state = LeaseState {
                access: claimed.last_use().min(now),
                lease_end: claimed.lease_end.saturating_sub(ahead).min(TIME_MAX),
                pass: 0,
            };
            self.index
                .restore_lease(&prefix_of(&digest.hash), lease_state);
        }
    }

    /// Removes the temporary files of unfinished uploads.
    fn sweep_uploads(&self) -> Result<(), OpenError> {
        let disk = &*self.volume.disk;
        let dir = Path::new(files::TEMP_DIR);
        let left = disk
            .list(dir)
            .map_err(OpenError::io("cannot list unfinished uploads"))?;
        for entry in left {
            disk.remove(&dir.join(entry.name))
                .map_err(OpenError::io("cannot remove an unfinished upload"))?;
        }
        Ok(())
    }

    /// Returns the length of each segment on disk, keyed by segment number.
    fn find_segments(&self) -> Result<BTreeMap<u32, u64>, OpenError> {
        let disk = &*self.volume.disk;
        let listed = disk
            .list(Path::new(segments::DIR))
            .map_err(OpenError::io("cannot list the segments"))?;
        let mut found = BTreeMap::new();
        for entry in listed {
            let Some(number) = segments::number_of(&entry.name) else {
                tracing::warn!(name = entry.name, "ignoring an unknown file in the store");
                continue;
            };
            if number == segment::GUARD {
                self.check_version(number)?;
                continue;
            }
            self.segments.skip_to(number.saturating_add(1));
            found.insert(number, entry.len);
        }
        Ok(found)
    }

    /// Fills the index from the checkpoint and returns its header. Returns `None` if all segments
    /// must be scanned.
    fn load_checkpoint(
        &self,
        lens: &HashMap<u32, u64>,
        findings: &mut Findings,
    ) -> Result<Option<Head>, OpenError> {
        let reader = checkpoint::Reader::open(&*self.volume.disk);
        self.load(reader, findings, |section, findings| {
            // Entries of segments that were evicted or rewritten since then are skipped.
            let held = section.small().filter(|(key, extent, lease_state)| {
                let len = lens.get(&extent.location.segment);
                if len.is_none() {
                    findings.displaced.push((*key, *lease_state));
                }
                findings.is_on_disk(*extent, len)
            });
            let held =
                held.map(|(key, extent, lease_state)| SmallEntry::new(key, extent, lease_state));
            self.index.fill(section.shard, section.small_len(), held);
        })
    }

    /// Adds the increment of a clean stop to the index, as a scan of its segments would, and
    /// returns its header.
    fn load_increment(
        &self,
        base: &Head,
        lens: &HashMap<u32, u64>,
        findings: &mut Findings,
    ) -> Result<Option<Head>, OpenError> {
        let reader = clean_stop::increment(&*self.volume.disk, base);
        let mut later = Findings::default();
        let head = self.load(reader, &mut later, |section, later| {
            for (key, extent, lease_state) in section.small() {
                let len = lens.get(&extent.location.segment);
                if later.is_on_disk(extent, len) && extent.location >= base.position {
                    self.index.put_small(key.digest(), extent, lease_state);
                }
            }
        })?;
        if head.is_some() {
            // What only the checkpoint lists was evicted before the stop.
            findings.time = later.time;
            findings.absent = later.absent.with_counts_of(&findings.absent);
            findings.large.clear();
        }
        findings.large.extend(later.large);
        for (number, blobs) in later.truncated {
            findings.truncated.entry(number).or_insert(blobs);
        }
        Ok(head)
    }

    /// Reads a checkpoint or an increment, and returns its header unless it is absent or damaged.
    fn load(
        &self,
        reader: io::Result<Option<checkpoint::Reader>>,
        findings: &mut Findings,
        add_small_blobs: impl Fn(&Section, &mut Findings),
    ) -> Result<Option<Head>, OpenError> {
        let Some(mut reader) = reader.map_err(OpenError::io("cannot read the checkpoint"))? else {
            return Ok(None);
        };
        let is_intact = reader.visit(|section| {
            add_small_blobs(&section, findings);
            for (digest, extent, lease_state) in section.large() {
                findings.large.insert(digest, (extent, lease_state));
            }
        })?;
        if !is_intact {
            tracing::error!("the checkpoint is damaged; reading its segments instead");
            return Ok(None);
        }
        findings.time = reader.head.time;
        // Segment numbers up to the checkpoint's position have been used, even if that segment no
        // longer exists. If a number were reused, the checkpoint would seem to cover the new
        // records.
        let Location { segment, offset } = reader.head.position;
        let next = segment.saturating_add(u32::from(offset > 0));
        self.segments.skip_to(next);
        Ok(Some(reader.head))
    }

    /// Indexes the records that the checkpoint does not cover.
    fn recover_segment(
        &self,
        number: u32,
        len: u64,
        newest: bool,
        head: Option<&Head>,
        findings: &mut Findings,
    ) -> Result<(), OpenError> {
        let start = match head.map(|head| head.position) {
            Some(position) if number < position.segment => len,
            Some(position) if number == position.segment => position.byte_offset(),
            _ => 0,
        };
        let start = start.max(SEGMENT_HEADER);
        let file = self.volume.disk.open(&segments::path(number));
        let file = file.map_err(OpenError::io("cannot open a segment"))?;
        let end = if start < len {
            self.scan_segment(number, &*file, start, newest, findings)?
        } else {
            start
        };
        if end == SEGMENT_HEADER {
            return self
                .volume
                .disk
                .remove(&segments::path(number))
                .map_err(OpenError::io("cannot remove an empty segment"));
        }
        self.volume.add(end);
        let segment = Segment::new(number, end, end);
        self.segments.insert(Arc::new(segment), file);
        Ok(())
    }

    /// Indexes the records from `start`, and returns the offset at which the segment ends.
    ///
    /// Only the newest segment can end in a torn write, because each segment was synced before the
    /// next began. Any invalid data that a power cut does not explain is damage, which is reported
    /// and left in place. Data that is currently unreadable is never truncated, since it may hold
    /// records.
    fn scan_segment(
        &self,
        number: u32,
        file: &dyn DiskFile,
        start: u64,
        newest: bool,
        findings: &mut Findings,
    ) -> Result<u64, OpenError> {
        let mut found = Vec::new();
        let mut damage = Vec::new();
        let scanned = scan(file, number, start, Verify::Checksums, |item| match item {
            ScanItem::Record {
                extent,
                digest,
                time,
                lease_state,
                is_untrusted,
            } => {
                if is_untrusted {
                    findings.untrusted.push((digest, time, lease_state));
                    found.push((digest, extent, LeaseState::default()));
                } else {
                    findings.time = findings.time.max(time);
                    found.push((digest, extent, lease_state));
                }
            }
            ScanItem::Damaged { .. } => damage.push(item),
        })
        .map_err(OpenError::io("cannot read a segment"))?;
        let may_be_torn = |item: &ScanItem| match item {
            ScanItem::Damaged { offset, .. } => scanned.may_be_torn(*offset),
            ScanItem::Record { .. } => false,
        };
        let (mut dropped, mut damage): (Vec<_>, Vec<_>) = damage.into_iter().partition(may_be_torn);
        let Scanned {
            mut end,
            tail,
            unreadable,
            sealed,
        } = scanned;
        let len = file.len().map_err(OpenError::io("cannot read a segment"))?;
        let torn = !unreadable && !sealed && (newest || is_unwritten(file, end).unwrap_or(false));
        if !torn {
            damage.extend(tail);
            end = len;
        } else if len > end {
            // The unused rest of a segment is zeros. Its first page shows if a write had begun.
            let next = read_exact_at(file, (len - end).min(4 << 10) as usize, end);
            if !next.is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0)) {
                dropped.extend(tail);
            }
            file.set_len(end)
                .map_err(OpenError::io("cannot truncate a segment"))?;
        }
        file.sync()
            .map_err(OpenError::io("cannot sync a segment"))?;
        if let Some(ScanItem::Damaged { offset, .. }) = dropped.first() {
            tracing::warn!(
                segment = number,
                offset,
                records = dropped.len(),
                "dropped invalid records that were written last before a crash; they were \
                 unfinished, or are damaged"
            );
        }
        for item in damage {
            if let ScanItem::Damaged { offset, digest } = item {
                findings.bad += 1;
                let place = format!("segment {number} offset {offset}");
                self.quarantine.note(digest, &place);
            }
        }
        for (digest, extent, lease_state) in found {
            self.index.put_small(digest, extent, lease_state);
        }
        Ok(end)
    }

    fn recover_files(&self, findings: &mut Findings) -> Result<(), OpenError> {
        for first in 0..=u8::MAX {
            let directory = files::directory(first);
            let listed = match self.volume.disk.list(&directory) {
                Ok(listed) => listed,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(OpenError::io("cannot list the files")(error)),
            };
            // A rename that was not synced must not be lost later.
            self.volume
                .disk
                .sync_dir(&directory)
                .map_err(OpenError::io("cannot sync a blob directory"))?;
            for entry in listed {
                let Some(digest) = files::digest_of(&entry.name)? else {
                    tracing::warn!(name = entry.name, "ignoring an unknown file in the store");
                    continue;
                };
                self.recover_file(digest, entry.len, findings)?;
            }
        }
        self.volume
            .disk
            .sync_dir(Path::new(files::DIR))
            .map_err(OpenError::io("cannot sync a blob directory"))
    }

    fn recover_file(
        &self,
        digest: Digest,
        len: u64,
        findings: &mut Findings,
    ) -> Result<(), OpenError> {
        let listed = findings.large.remove(&digest);
        if let Some((extent, lease_state)) = listed
            && extent.stored_len() == len
        {
            self.index.put_large(digest, extent, lease_state);
            self.volume.add(len);
            return Ok(());
        }
        let opened = self.volume.disk.open(&files::path(&digest));
        let trailer = opened.and_then(|file| trailer::read(&*file, &digest));
        match trailer {
            Ok(Some(trailer)) => {
                findings.time = findings.time.max(trailer.time);
                self.index
                    .put_large(digest, trailer.extent, trailer.lease_state);
                // The file was compressed after the checkpoint. Its trailer has no retention mark.
                if let Some((_, lease_state)) = listed {
                    self.index.restore_lease_of(&digest, lease_state);
                }
                self.volume.add(len);
            }
            Ok(None) => {
                findings.bad += 1;
                self.quarantine.move_file(&digest, "trailer is damaged");
            }
            Err(error) if is_process_limit(&error) => {
                return Err(OpenError::io("cannot open a file")(error));
            }
            Err(error) => {
                if let Some(unknown) = UnknownFormat::of(&error) {
                    return Err(unknown.into());
                }
                findings.bad += 1;
                self.quarantine.move_file(&digest, &error.to_string());
            }
        }
        Ok(())
    }

    /// Rejects a segment of an unknown format version; damage is left to the scan.
    fn check_version(&self, number: u32) -> Result<(), OpenError> {
        let file = self.volume.disk.open(&segments::path(number));
        let file = file.map_err(OpenError::io("cannot open a segment"))?;
        let mut header = [0; SEGMENT_HEADER as usize];
        match file.read_at(&mut header, 0) {
            Ok(len) => Ok(segment::check_version(number, &header[..len])?),
            Err(error) => {
                tracing::error!(%error, "cannot read the header of a segment");
                Ok(())
            }
        }
    }
}
