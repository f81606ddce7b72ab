//! Eviction: removes segments and files to free space, as [`policy`] plans it.
//!
//! A segment is removed after the blobs that survive it are durable elsewhere. The
//! lease of each blob is checked again under the index's lock at the moment it
//! goes, so a lease granted meanwhile holds.

mod admission;
pub(super) mod candidates;
pub(super) mod horizon;
pub(super) mod policy;
pub(super) mod shares;
pub(super) mod statistics;

use std::{collections::BTreeSet, io, path::Path, sync::Arc};

use tokio::sync::oneshot;
use weir_cluster::{
    Digest, Error,
    blob::Verified,
    results::ResultEvent,
    words::key::{ActionKey, BlobKind},
};

use self::{
    candidates::{CandidateReader, blobs_in},
    policy::{CandidateId, Demand, Plan},
};
use super::{
    core::Core,
    files,
    index::{
        Location,
        retention::{AtomicRetention, EvictionClass},
    },
    quarantine::Defect,
    segments::{
        self, Segment,
        queue::{Job, stopped},
        read::read_record,
        record::{NewRecord, record_len},
    },
    volume::Volume,
};
use crate::clock::unix_now;

/// Bytes of surviving blobs that are moved at a time; also the memory it takes.
const COPY_BYTES: u64 = 4 << 20;

/// Result of an eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Evicted {
    /// Bytes that were freed.
    pub(super) freed: u64,
    /// Bytes that could have been freed, at most.
    pub(super) evictable: u64,
}

/// Frees as many bytes as `demand` asks for, or as many as possible; none at all if
/// that is less than `need`, since then it would help nobody.
pub(super) fn evict(core: &Arc<Core>, need: u64, demand: Demand) -> Result<Evicted, Error> {
    core.volume.check_writable()?;
    let now = core.clock.now();
    if now < core.index.lease_floor(now) {
        return Ok(Evicted::default());
    }
    let before = core.volume.used();
    shares::evict(core, demand.bytes)?;
    let given = before.saturating_sub(core.volume.used());
    let (need, demand) = (
        need.saturating_sub(given),
        Demand {
            bytes: demand.bytes.saturating_sub(given),
            ..demand
        },
    );
    let mut order = core.candidates.order(core);
    let Plan { victims, freed } = order.plan(
        demand,
        now,
        &mut CandidateReader::new(core, core.index.moment(now)),
    );
    core.candidates.note_next_lease_end(&order);
    if freed < need {
        return Ok(Evicted {
            freed: given,
            evictable: given + freed,
        });
    }
    let is_cold = |_, retention: &AtomicRetention| {
        let is_cold = retention.eviction_class(core.index.moment(now)) == EvictionClass::Cold;
        if is_cold {
            core.horizon.raise(retention.access());
        }
        is_cold
    };
    // On a full disk no blob can be moved. What goes as a whole makes the room for that.
    let (mut refused, mut is_any_gone) = (None, false);
    for rank in victims {
        let gone = match rank.1 {
            CandidateId::Segment(number)
                if refused.is_some() && has_survivors(core, number, now) =>
            {
                false
            }
            CandidateId::Segment(number) => match evict_segment(core, number, now, &is_cold) {
                Err(error @ Error::Exhausted(_)) => {
                    refused = Some(error);
                    false
                }
                gone => gone?,
            },
            CandidateId::File(prefix, namespace) => match core.index.file(&prefix, namespace) {
                Some((digest, _)) => evict_file(core, &digest, now, &is_cold)?,
                None => true,
            },
        };
        if gone {
            order.remove(&rank);
            is_any_gone = true;
        }
    }
    if let Some(error) = refused.filter(|_| !is_any_gone) {
        return Err(error);
    }
    Ok(Evicted {
        freed: before.saturating_sub(core.volume.used()),
        evictable: given + freed,
    })
}

/// Frees so many bytes of instances that are over their share, or as many as possible.
/// Returns `true` if they have given enough: so many, or all that was over.
pub(super) fn evict_over_shares(core: &Arc<Core>, want: u64) -> Result<bool, Error> {
    core.volume.check_writable()?;
    let now = core.clock.now();
    match now < core.index.lease_floor(now) {
        true => Ok(false),
        false => shares::evict(core, want),
    }
}

/// Condition for the eviction of a blob, by its namespace.
type Goes<'a> = &'a dyn Fn(u32, &AtomicRetention) -> bool;

/// Condition for the eviction of one blob of so many bytes, which counts it.
fn goes_counted<'a>(
    core: &'a Core,
    digest: &Digest,
    bytes: u64,
    now: u32,
    goes: Goes<'a>,
) -> impl FnOnce(&AtomicRetention) -> bool + 'a {
    let namespace = digest.space.namespace;
    move |retention| {
        let goes = goes(namespace, retention);
        if goes {
            let idle = now.saturating_sub(retention.access());
            core.statistics.evicted(now, bytes, idle);
        }
        goes
    }
}

/// `true` if the eviction of a segment would move some of its blobs.
fn has_survivors(core: &Core, number: u32, now: u32) -> bool {
    let moment = core.index.moment(now);
    core.segments.get(number).is_some_and(|segment| {
        let mut blobs = blobs_in(core, &segment).into_iter();
        blobs.any(|blob| blob.retention.eviction_class(moment) != EvictionClass::Cold)
    })
}

/// Evicts a segment; its blobs that do not go move to a new one.
fn evict_segment(core: &Arc<Core>, number: u32, now: u32, goes: Goes<'_>) -> Result<bool, Error> {
    let Some(segment) = core.segments.get(number) else {
        return Ok(true);
    };
    let held = blobs_in(core, &segment).into_iter();
    let mut held: Vec<_> = held.map(|blob| (blob.digest(), blob.location)).collect();
    held.retain(|(digest, location)| {
        let bytes = record_len(digest.size as u32);
        let goes = goes_counted(core, digest, bytes, now, goes);
        let is_gone = core.index.remove_small_if(digest, *location, goes);
        if is_gone && digest.space.kind == BlobKind::ActionResult {
            let event = ResultEvent {
                at: unix_now(),
                refused: None,
            };
            core.results.add(ActionKey::of_record(digest), event);
        }
        !is_gone
    });
    move_blobs(core, &segment, &held)?;
    // The moved blobs are in newer segments; with the durability of the operating
    // system these must be on disk before the old ones go.
    let (answer, answered) = oneshot::channel();
    core.queue.push(Job::DurablePosition { answer });
    answered.blocking_recv().map_err(|_| stopped())??;
    remove_segment(core, &segment)?;
    Ok(true)
}

/// Moves all blobs of a sealed segment to a new one and removes it, with its dead records. The
/// appender leaves out what is purged.
pub(super) fn rewrite_segment(core: &Arc<Core>, number: u32) -> Result<(), Error> {
    core.volume.check_writable()?;
    evict_segment(core, number, core.clock.now(), &|_, _| false).map(drop)
}

/// Removes a segment that nothing in the index leads to.
fn remove_segment(core: &Core, segment: &Segment) -> Result<(), Error> {
    let number = segment.number;
    core.volume.check_writable()?;
    remove_path(
        &core.volume,
        &segments::path(number),
        "cannot remove a segment",
    )?;
    core.segments.remove(number);
    core.volume.free(segment.end());
    Ok(())
}

/// Removes segments whose last blob was dropped; returns those that are still
/// active and must be checked again once they are sealed.
///
/// Only for segments that blobs were dropped from: another in which nothing is
/// found may be one that could not be read.
pub(super) fn remove_emptied(core: &Core, numbers: &BTreeSet<u32>) -> Result<Vec<u32>, Error> {
    let mut growing = Vec::new();
    for number in numbers {
        let Some(segment) = core.segments.get(*number) else {
            continue;
        };
        if segment.is_active() {
            growing.push(*number);
        } else if core.index.counts().blobs_in(*number) == 0 {
            remove_segment(core, &segment)?;
        }
    }
    Ok(growing)
}

/// Moves blobs to a new segment. A damaged one is quarantined.
fn move_blobs(
    core: &Arc<Core>,
    segment: &Arc<Segment>,
    held: &[(Digest, Location)],
) -> Result<(), Error> {
    let mut records = Vec::new();
    let mut bytes = 0;
    for (index, (digest, location)) in held.iter().enumerate() {
        let file = core.segments.file(&*core.volume.disk, segment);
        let read = file.and_then(|file| read_record(&*file, digest, location.offset));
        let blob = match read {
            Ok(Some(body)) => Verified::check(*digest, body).map_err(|_| Defect::HASH),
            Ok(None) => Err(Defect::CHECKSUM),
            Err(error) => Err(Defect::Unread(error)),
        };
        match blob {
            Ok(blob) => {
                // One that was removed meanwhile is not appended.
                let retention = core.index.retention(digest).unwrap_or_default();
                let record = NewRecord::new(blob, core.clock.now(), retention);
                bytes += record.len();
                records.push((record, *location));
            }
            Err(defect) => match core.quarantine_small(digest, *location, &defect) {
                Error::Corrupt(_) => {}
                fenced => return Err(fenced),
            },
        }
        if !records.is_empty() && (bytes >= COPY_BYTES || index + 1 == held.len()) {
            bytes = 0;
            let records = std::mem::take(&mut records);
            // A record has no mark of a retention pass, and a start skips what the checkpoint
            // says of a segment that is gone.
            let marks: Vec<_> = records.iter().filter_map(|(it, _)| it.mark()).collect();
            core.persist_leases_blocking(&marks)?;
            let (answer, answered) = oneshot::channel();
            core.queue.push(Job::Copy { records, answer });
            answered.blocking_recv().map_err(|_| stopped())??;
        }
    }
    Ok(())
}

fn evict_file(core: &Core, digest: &Digest, now: u32, goes: Goes<'_>) -> Result<bool, Error> {
    let bytes = files::file_len(digest.size).unwrap_or(0);
    remove_file(core, digest, goes_counted(core, digest, bytes, now, goes))
}

/// Removes a large blob if `condition` holds for it; returns `true` if it was
/// removed.
pub(super) fn remove_file(
    core: &Core,
    digest: &Digest,
    condition: impl FnOnce(&AtomicRetention) -> bool,
) -> Result<bool, Error> {
    let volume = &core.volume;
    let _name = core.names.lock(digest);
    volume.check_writable()?;
    if !core.index.remove_large_if(digest, condition) {
        return Ok(false);
    }
    remove_path(&core.volume, &files::path(digest), "cannot remove a file")?;
    volume.free(files::file_len(digest.size).unwrap_or(0));
    Ok(true)
}

/// Removes a file of the store. It is no error if somebody else has removed it,
/// unless the whole folder has gone.
pub(super) fn remove_path(volume: &Volume, path: &Path, doing: &str) -> Result<(), Error> {
    match volume.disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => volume.check_root(),
        removed => removed.map_err(|error| volume.fence(doing, &error)),
    }
}
