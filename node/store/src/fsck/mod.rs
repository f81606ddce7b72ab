//! Offline check and repair of a store (`weir fsck`), including the digests of its blobs.
//!
//! The check verifies that the index built at startup would match the one derived from the segments
//! and files alone. [`repair()`] removes the damage that the check finds.

mod lent_disk;
mod repair;
mod report;

use std::{
    collections::{BTreeMap, HashSet},
    io,
    path::Path,
};

use weir_core::{
    Digest,
    disk::{Disk, DiskFile, is_process_limit, read_exact_at},
    types::hasher::Hasher,
};

use self::repair::Defects;
pub use self::report::{FsckReport, Holdings, Place};
use crate::{
    absent::Absent,
    clean_stop,
    error::{OpenError, UnknownFormat},
    files,
    layout::{
        Location, checkpoint,
        scan::{ScanItem, Verify, is_unwritten, scan},
        segment::{self, SEGMENT_HEADER},
        trailer,
    },
    leases, segments,
};

/// The number of bytes read from a file at a time.
const PIECE: u64 = 1 << 20;

/// Checks the whole store without modifying it. The store must not be open.
pub fn check(disk: &dyn Disk) -> Result<FsckReport, OpenError> {
    Ok(list(disk)?.0)
}

/// Checks like [`check`], and lists the blobs that the store holds. The store must
/// not be open.
pub fn list(disk: &dyn Disk) -> Result<(FsckReport, Holdings), OpenError> {
    run(disk, &mut Defects::default())
}

/// Checks the store and removes all damage, so that the next check is clean. Damaged files are
/// quarantined, and segments are rewritten without their damaged records. Leases and retention marks
/// are preserved. Returns what the check found. The store must not be open.
pub fn repair(disk: &dyn Disk) -> Result<FsckReport, OpenError> {
    let mut defects = Defects::default();
    let (report, _) = run(disk, &mut defects)?;
    if !report.is_clean() {
        defects.repair(disk)?;
    }
    Ok(report)
}

/// The digests of intact records, keyed by location.
type Records = BTreeMap<Location, Digest>;

fn run(disk: &dyn Disk, defects: &mut Defects) -> Result<(FsckReport, Holdings), OpenError> {
    let mut report = FsckReport::default();
    leases::marker::read(disk).map_err(OpenError::io("cannot read the lease marker"))?;
    let intact = check_segments(disk, defects, &mut report)?;
    let mut holdings = check_checkpoint(disk, &intact, defects, &mut report)?;
    check_files(disk, &mut holdings, defects, &mut report)?;
    Ok((report, holdings))
}

fn check_segments(
    disk: &dyn Disk,
    defects: &mut Defects,
    report: &mut FsckReport,
) -> Result<Records, OpenError> {
    let mut intact = Records::new();
    let mut blobs = HashSet::new();
    let names = names(disk, Path::new(segments::DIR))?;
    let newest = names
        .iter()
        .filter_map(|name| segments::number_of(name))
        .max();
    for name in names {
        let Some(number) = segments::number_of(&name) else {
            report.damage(format!("segments/{name} is not a segment"));
            defects.foreign.push(Path::new(segments::DIR).join(name));
            continue;
        };
        let file = disk
            .open(&segments::path(number))
            .map_err(OpenError::io("cannot open a segment"))?;
        let header = read_exact_at(&*file, SEGMENT_HEADER as usize, 0);
        let header = header.unwrap_or_default();
        segment::check_version(number, &header)?;
        if number == segment::GUARD {
            continue;
        }
        let version = segment::version_of(&header);
        let mut bad = Vec::new();
        let scanned = scan(
            &*file,
            number,
            SEGMENT_HEADER,
            Verify::Digests,
            |found| match found {
                ScanItem::Record { extent, digest, .. } => {
                    intact.insert(extent.location, digest);
                    if blobs.insert(digest) {
                        report.small_blobs += 1;
                        report.bytes += digest.size;
                    }
                }
                ScanItem::Damaged { offset, digest } => bad.push((offset, digest)),
            },
        )
        .map_err(OpenError::io("cannot read a segment"))?;
        let has_tail = !scanned.tail.is_empty()
            && (scanned.sealed || !is_unwritten(&*file, scanned.end).unwrap_or(false));
        if has_tail || !bad.is_empty() || version.is_none() {
            defects.segments.insert(number);
        }
        bad.retain(|(offset, _)| !scanned.may_be_torn(*offset));
        for (offset, digest) in bad {
            damaged_record(report, number, offset, digest);
        }
        // The newest segment may end in a torn write, which may even be the segment's first write.
        let is_newest = newest == Some(number);
        if version.is_none() && !(is_newest && scanned.end == SEGMENT_HEADER) {
            report.damage(format!("segment {number}: header is damaged"));
        }
        if has_tail && (scanned.unreadable || scanned.sealed || !is_newest) {
            for found in scanned.tail {
                if let ScanItem::Damaged { offset, digest } = found {
                    damaged_record(report, number, offset, digest);
                }
            }
        }
    }
    Ok(intact)
}

fn damaged_record(report: &mut FsckReport, segment: u32, offset: u64, digest: Option<Digest>) {
    let what = digest.map_or("no record".into(), |digest| format!("blob {digest}"));
    report.damage(format!("segment {segment} offset {offset}: {what}"));
}

fn check_files(
    disk: &dyn Disk,
    holdings: &mut Holdings,
    defects: &mut Defects,
    report: &mut FsckReport,
) -> Result<(), OpenError> {
    for first in 0..=u8::MAX {
        let directory = files::directory(first);
        for name in names(disk, &directory)? {
            let Some(digest) = files::digest_of(&name)? else {
                report.damage(format!("{} is not a blob", directory.join(&name).display()));
                defects.foreign.push(directory.join(name));
                continue;
            };
            let checked = disk
                .open(&files::path(&digest))
                .and_then(|file| is_intact(&*file, &digest));
            let reason = match checked {
                Ok(true) => {
                    report.large_blobs += 1;
                    report.bytes += digest.size;
                    holdings.insert(digest, Place::File(files::path(&digest)));
                    continue;
                }
                Ok(false) => "bytes do not match".to_owned(),
                Err(error) if is_process_limit(&error) => {
                    return Err(OpenError::io("cannot open a file")(error));
                }
                Err(error) => match UnknownFormat::of(&error) {
                    Some(unknown) => return Err(unknown.into()),
                    None => error.to_string(),
                },
            };
            report.damage(format!("file of blob {digest}: {reason}"));
            defects.files.push(digest);
        }
    }
    Ok(())
}

/// Returns `true` if the file's trailer, checksums and hash are all correct.
fn is_intact(file: &dyn DiskFile, digest: &Digest) -> io::Result<bool> {
    let Some(trailer) = trailer::read(file, digest)? else {
        return Ok(false);
    };
    let mut hasher = Hasher::new(digest.space.function);
    let mut at = 0;
    while at < digest.size {
        let len = PIECE.min(digest.size - at);
        let Some(bytes) = trailer.read_part(file, &(at..at + len))? else {
            return Ok(false);
        };
        hasher.update(&bytes);
        at += len;
    }
    Ok(hasher.finish() == digest.hash)
}

/// Checks that every checkpoint entry points to an intact record of its blob, unless the segment
/// has since been evicted (see [`Absent`]). Returns the small blobs that the store holds: those in
/// the checkpoint, and those in the records written after it.
fn check_checkpoint(
    disk: &dyn Disk,
    intact: &Records,
    defects: &mut Defects,
    report: &mut FsckReport,
) -> Result<Holdings, OpenError> {
    let opened =
        checkpoint::Reader::open(disk).map_err(OpenError::io("cannot read the checkpoint"))?;
    let Some(mut reader) = opened else {
        return Ok(held(intact.iter()));
    };
    let segments: HashSet<u32> = names(disk, Path::new(segments::DIR))?
        .iter()
        .filter_map(|name| segments::number_of(name))
        .collect();
    let mut listed = Records::new();
    let mut large = HashSet::new();
    for first in 0..=u8::MAX {
        for name in names(disk, &files::directory(first))? {
            large.extend(files::digest_of(&name)?);
        }
    }
    let mut check = |reader: &mut checkpoint::Reader| -> Result<_, OpenError> {
        let mut absent = Absent::default();
        let is_intact = reader.visit(|section| {
            for (key, extent, _) in section.small() {
                let digest = key.digest();
                let place = extent.location;
                if intact.get(&place) == Some(&digest) {
                    listed.insert(place, digest);
                } else if segments.contains(&place.segment) {
                    defects.segments.insert(place.segment);
                    report.damage(format!(
                        "checkpoint: blob {digest} is not at segment {} offset {}",
                        place.segment,
                        place.byte_offset()
                    ));
                } else {
                    *absent.segments.entry(place.segment).or_default() += 1;
                }
            }
            let files = section.large().map(|(digest, ..)| digest);
            absent
                .files
                .extend(files.filter(|digest| !large.contains(digest)));
        })?;
        Ok(is_intact.then_some(absent))
    };
    let mut absent = check(&mut reader)?;
    let increment = clean_stop::increment(disk, &reader.head);
    if let Some(increment) = increment.map_err(OpenError::io("cannot read the checkpoint"))? {
        reader = increment;
        let both = absent.zip(check(&mut reader)?);
        absent = both.map(|(of_base, of_increment)| of_increment.with_counts_of(&of_base));
    }
    let Some(absent) = absent else {
        report.damage("the checkpoint is damaged".into());
        return Ok(held(intact.iter()));
    };
    let stopped = clean_stop::read(disk).map_err(OpenError::io("cannot read the stop marker"))?;
    if stopped == Some(reader.head.number) {
        absent
            .descriptions()
            .for_each(|description| report.damage(description))
    } else {
        report.evicted_or_missing = absent.count()
    }
    report.checkpoint = true;
    let uncovered = intact.range(reader.head.position..);
    Ok(held(listed.iter().chain(uncovered)))
}

/// Maps each small blob to its location. If a blob has two records, the later one is used.
fn held<'a>(records: impl Iterator<Item = (&'a Location, &'a Digest)>) -> Holdings {
    let held = records.map(|(place, digest)| {
        let segment = place.segment;
        let offset = place.byte_offset();
        (*digest, Place::Record { segment, offset })
    });
    held.collect()
}

fn names(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, OpenError> {
    match disk.list(dir) {
        Ok(entries) => {
            let mut names: Vec<_> = entries.into_iter().map(|entry| entry.name).collect();
            names.sort_unstable();
            Ok(names)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(OpenError::io("cannot list the store's files")(error)),
    }
}
