//! Recovery at the start: rebuilds the index from checkpoint, segments and files.
//!
//! The disk is the truth. A write that was cut off is dropped, a damaged record
//! is set aside and costs itself only. Whatever becomes visible here is synced
//! first: after the death of the process alone, the kernel may still hold it
//! in memory only.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    path::Path,
    sync::Arc,
};

use weir_cluster::{
    Digest,
    journal::disk::{DiskFile, is_process_limit},
};

use super::{
    OpenError, UnknownFormat, clean_stop,
    core::Core,
    eviction::{candidates::CandidateList, statistics::Statistics},
    files::{
        self,
        trailer::{self, Trailer},
    },
    index::{
        Location,
        checkpoint::{self, Head},
        clock::{Clock, INITIAL_TIME, TIME_MAX},
        prefix_of,
        retention::Retention,
    },
    segments::{
        self, SEGMENT_HEADER, Segment,
        record::ALIGN,
        scan::{Found, Scanned, Verify, is_unwritten, scan},
    },
};

/// Findings of a recovery besides the blobs.
#[derive(Debug, Default)]
struct Recovered {
    /// Newest store time that was written down.
    time: u32,
    /// Records and files that are damaged.
    bad: u64,
    /// Last use and lease of large blobs, from the checkpoint. The files decide
    /// which blobs exist.
    large: HashMap<Digest, Retention>,
    /// Records whose times a client may have made up, with these.
    doubtful: Vec<(Digest, u32, Retention)>,
}

/// Creates missing folders of the store.
pub(super) fn create_folders(core: &Core) -> Result<(), OpenError> {
    let disk = &*core.volume.disk;
    for dir in [
        segments::DIR,
        files::DIR,
        files::TEMP_DIR,
        files::QUARANTINE_DIR,
    ] {
        disk.create_dir(Path::new(dir))
            .map_err(OpenError::io("cannot create the store's folders"))?;
    }
    disk.sync_dir(Path::new(""))
        .map_err(OpenError::io("cannot create the store's folders"))
}

/// Recovers the state of `core`, which nobody else uses yet.
pub(super) fn recover(core: &mut Core) -> Result<(), OpenError> {
    let mut recovered = Recovered::default();
    sweep_uploads(core)?;
    let found = find_segments(core)?;
    let head = load_checkpoint(core, &found, &mut recovered)?;
    let newest = found.keys().next_back().copied();
    clean_stop::remove(&*core.volume.disk)
        .map_err(OpenError::io("cannot mark the store as open"))?;
    for (number, len) in found {
        let newest = newest == Some(number);
        recover_segment(core, number, len, newest, head.as_ref(), &mut recovered)?;
    }
    recover_files(core, &mut recovered)?;
    let number = head.as_ref().map(|head| head.number);
    let restored = core.leases.open(core, number)?;
    recovered.time = recovered.time.max(restored.time);
    if core.index.counts().totals().0 == 0 || !recovered.doubtful.is_empty() {
        recovered.time = recovered.time.max(INITIAL_TIME);
    }
    restore_doubtful(core, &recovered);
    core.clock = Clock::from(recovered.time);
    core.statistics = Statistics::from(recovered.time);
    match head {
        _ if !restored.complete => core.index.set_crashed(recovered.time),
        Some(head) => core.index.restore_lease_floor(head.lease_floor, head.time),
        None => {}
    }
    CandidateList::add_all(core);
    if recovered.bad > 0 {
        tracing::error!(bad = recovered.bad, "damaged blobs found in the store");
    }
    Ok(())
}

/// Gives doubtful records their last use and lease. They do not move the store time: one
/// that claims to be from later counts as written now.
fn restore_doubtful(core: &Core, recovered: &Recovered) {
    let now = recovered.time;
    for (digest, time, claimed) in &recovered.doubtful {
        let ahead = time.saturating_sub(now);
        let retention = Retention {
            access: claimed.last_use().min(now),
            lease_end: claimed.lease_end.saturating_sub(ahead).min(TIME_MAX),
            pass: 0,
        };
        core.index
            .restore_lease(&prefix_of(&digest.hash), retention);
    }
}

/// Removes files of uploads that never ended.
fn sweep_uploads(core: &Core) -> Result<(), OpenError> {
    let disk = &*core.volume.disk;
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

/// The lengths of the segments, by number.
fn find_segments(core: &Core) -> Result<BTreeMap<u32, u64>, OpenError> {
    let disk = &*core.volume.disk;
    let listed = disk
        .list(Path::new(segments::DIR))
        .map_err(OpenError::io("cannot list the segments"))?;
    let mut found = BTreeMap::new();
    for entry in listed {
        let Some(number) = segments::number_of(&entry.name) else {
            tracing::warn!(name = entry.name, "foreign file in the store");
            continue;
        };
        let file = disk
            .open(&segments::path(number))
            .map_err(OpenError::io("cannot open a segment"))?;
        check_version(&*file)?;
        core.segments.skip_to(number.saturating_add(1));
        found.insert(number, entry.len);
    }
    Ok(found)
}

/// Fills the index from the checkpoint; `None` if all segments must be scanned.
fn load_checkpoint(
    core: &Core,
    found: &BTreeMap<u32, u64>,
    recovered: &mut Recovered,
) -> Result<Option<Head>, OpenError> {
    let Some(mut reader) = checkpoint::Reader::open(&*core.volume.disk)
        .map_err(OpenError::io("cannot read the checkpoint"))?
    else {
        return Ok(None);
    };
    let lens: HashMap<u32, u64> = found.clone().into_iter().collect();
    for _ in 0..reader.head.sections {
        let Some(section) = reader.section()? else {
            tracing::error!("the checkpoint is damaged; reading all segments instead");
            return Ok(None);
        };
        // Entries of segments that were evicted since then are skipped.
        let held = section.small().filter(|entry| {
            lens.get(&entry.location.segment)
                .is_some_and(|len| checkpoint::end_of(entry) <= *len)
        });
        core.index.fill(section.shard, section.small_len(), held);
        for large in section.large() {
            recovered.large.insert(large.digest, large.retention.load());
        }
    }
    recovered.time = reader.head.time;
    // Numbers up to its position were given, also if that segment is gone. One that is
    // given again would have records that the checkpoint seems to cover.
    let Location { segment, offset } = reader.head.position;
    let next = segment.saturating_add(u32::from(offset > 0));
    core.segments.skip_to(next);
    Ok(Some(reader.head))
}

/// Refuses segments of an unknown format version; damage is left to the scan.
fn check_version(file: &dyn DiskFile) -> Result<(), OpenError> {
    let mut header = [0; SEGMENT_HEADER as usize];
    match file.read_at(&mut header, 0) {
        Ok(len) => match segments::version_of(&header[..len]) {
            Some(version) if version != segments::version() => {
                Err(UnknownFormat::Version(version).into())
            }
            _ => Ok(()),
        },
        Err(error) => {
            tracing::error!(%error, "cannot read the header of a segment");
            Ok(())
        }
    }
}

/// Indexes the records that the checkpoint does not cover.
fn recover_segment(
    core: &Core,
    number: u32,
    len: u64,
    newest: bool,
    head: Option<&Head>,
    recovered: &mut Recovered,
) -> Result<(), OpenError> {
    let start = match head.map(|head| head.position) {
        Some(position) if number < position.segment => len,
        Some(position) if number == position.segment => u64::from(position.offset) * ALIGN,
        _ => 0,
    };
    let start = start.max(SEGMENT_HEADER);
    let file = core.volume.disk.open(&segments::path(number));
    let file = file.map_err(OpenError::io("cannot open a segment"))?;
    let end = match start < len {
        true => scan_segment(core, number, &*file, start, newest, recovered)?,
        false => start,
    };
    if end == SEGMENT_HEADER {
        return core
            .volume
            .disk
            .remove(&segments::path(number))
            .map_err(OpenError::io("cannot remove an empty segment"));
    }
    core.volume.add(end);
    let segment = Segment::new(number, end, end);
    core.segments.insert(Arc::new(segment), file);
    Ok(())
}

/// Indexes the records from `start`; returns where the segment ends.
///
/// A write that was cut off can only be at the end of the newest segment, as
/// each was synced before the next began. Anything else that is no record is
/// damage: it is reported and left where it is, and what cannot be read now is
/// never cut off, since it may hold records.
fn scan_segment(
    core: &Core,
    number: u32,
    file: &dyn DiskFile,
    start: u64,
    newest: bool,
    recovered: &mut Recovered,
) -> Result<u64, OpenError> {
    let mut found = Vec::new();
    let mut damage = Vec::new();
    let scanned = scan(file, start, Verify::Checksums, |item| match item {
        Found::Record {
            offset,
            digest,
            time,
            retention,
            is_doubtful,
        } => {
            if is_doubtful {
                recovered.doubtful.push((digest, time, retention));
                found.push((digest, offset, Retention::default()));
            } else {
                recovered.time = recovered.time.max(time);
                found.push((digest, offset, retention));
            }
        }
        Found::Damaged { .. } => damage.push(item),
    })
    .map_err(OpenError::io("cannot read a segment"))?;
    if newest {
        damage.retain(|item| match item {
            Found::Damaged { offset, .. } => !scanned.may_be_cut(*offset),
            Found::Record { .. } => false,
        });
    }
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
        file.set_len(end)
            .map_err(OpenError::io("cannot cut a segment off"))?;
    }
    file.sync()
        .map_err(OpenError::io("cannot sync a segment"))?;
    for item in damage {
        if let Found::Damaged { offset, digest } = item {
            recovered.bad += 1;
            let place = format!("segment {number} offset {offset}");
            core.quarantine.note(digest, &place);
        }
    }
    for (digest, offset, retention) in found {
        let location = Location {
            segment: number,
            offset: (offset / ALIGN) as u32,
        };
        core.index.put_small(digest, location, retention);
    }
    Ok(end)
}

fn recover_files(core: &Core, recovered: &mut Recovered) -> Result<(), OpenError> {
    for first in 0..=u8::MAX {
        let folder = files::folder(first);
        let listed = match core.volume.disk.list(&folder) {
            Ok(listed) => listed,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(OpenError::io("cannot list the files")(error)),
        };
        // A rename that was not synced must not be lost later.
        core.volume
            .disk
            .sync_dir(&folder)
            .map_err(OpenError::io("cannot sync the folder of files"))?;
        for entry in listed {
            let Some(digest) = files::digest_of(&entry.name)? else {
                tracing::warn!(name = entry.name, "foreign file in the store");
                continue;
            };
            recover_file(core, digest, entry.len, recovered)?;
        }
    }
    core.volume
        .disk
        .sync_dir(Path::new(files::DIR))
        .map_err(OpenError::io("cannot sync the folder of files"))
}

fn recover_file(
    core: &Core,
    digest: Digest,
    len: u64,
    recovered: &mut Recovered,
) -> Result<(), OpenError> {
    if let Some(retention) = recovered.large.remove(&digest)
        && files::file_len(digest.size) == Some(len)
    {
        core.index.put_large(digest, retention);
        core.volume.add(len);
        return Ok(());
    }
    let opened = core.volume.disk.open(&files::path(&digest));
    let trailer = opened.and_then(|file| trailer::read(&*file, &digest));
    match trailer {
        Ok(Some(Trailer {
            time, retention, ..
        })) => {
            recovered.time = recovered.time.max(time);
            core.index.put_large(digest, retention);
            core.volume.add(len);
        }
        Ok(None) => {
            recovered.bad += 1;
            core.quarantine_file(&digest, "trailer is damaged");
        }
        Err(error) if is_process_limit(&error) => {
            return Err(OpenError::io("cannot open a file")(error));
        }
        Err(error) => {
            if let Some(unknown) = UnknownFormat::of(&error) {
                return Err(unknown.into());
            }
            recovered.bad += 1;
            core.quarantine_file(&digest, &error.to_string());
        }
    }
    Ok(())
}
