//! Commands on retention: pins, parts that refs go without, archived refs, and the end of a pass.

use std::collections::BTreeSet;

use weir_core::{Error, NodeId};

use super::{
    CHANGED, Change, ClusterState, Ref, RefKey, RefRows, Rejection, check_count, is_spared,
};
use crate::{
    NewPin, Pin, PinId,
    archive::{ArchiveId, NO_ARCHIVE},
    refs::manifest::ArtifactParts,
    retention::{MAX_USAGE_ROWS, Usage},
};

/// Longest document of retention rules, in bytes.
pub const MAX_RETENTION_BYTES: usize = 64 * 1024;

/// Ends a retention pass, which has reached these nodes whole. Rejected if another one has
/// ended, or the rules have changed since it began: then blobs may be kept that it has not
/// marked.
pub(super) fn end_pass(
    state: &mut ClusterState,
    pass: u32,
    changed: u64,
    nodes: &BTreeSet<NodeId>,
    usage: Usage,
) -> Result<Change, Rejection> {
    let rows = [&usage.rules, &usage.instances, &usage.parts];
    if rows.iter().any(|rows| rows.len() > MAX_USAGE_ROWS) {
        return Err(format!("more than {MAX_USAGE_ROWS} rows of one kind"));
    }
    let is_whole = !state.has_lost_owner() && state.members.keys().all(|id| nodes.contains(id));
    let retention = &mut state.retention;
    if pass != retention.next_pass() || changed != retention.changed {
        return Err("another pass has ended, or the rules have changed since it began".into());
    }
    retention.pass = pass;
    retention.covered = changed;
    retention.usage = usage;
    retention.damaged.is_unchecked &= !is_whole;
    let members = &state.members;
    retention.reached.retain(|id, _| members.contains_key(id));
    let reached = nodes.iter().filter(|id| members.contains_key(id));
    retention.reached.extend(reached.map(|id| (*id, pass)));
    Ok(CHANGED)
}

/// Overwrites or removes the pin without a name.
pub(super) fn pin(
    rows: &dyn RefRows,
    refs: Vec<(RefKey, u64)>,
    pin: Option<Pin>,
) -> Result<Result<Change, Rejection>, Error> {
    if let Some(Err(reason)) = pin.as_ref().map(Pin::check) {
        return Ok(Err(reason));
    }
    change(rows, refs, |row| row.pin.clone_from(&pin))
}

pub(super) fn add_pin(
    rows: &dyn RefRows,
    refs: Vec<(RefKey, u64)>,
    new: &NewPin,
    now: u64,
) -> Result<Result<Change, Rejection>, Error> {
    if let Err(reason) = new.check() {
        return Ok(Err(reason));
    }
    change(rows, refs, |row| row.add_pin(new, now))
}

/// Records that the refs of a change have gained a pin, so that each node can mark their blobs.
pub(super) fn record_pin(state: &mut ClusterState, change: &mut Change, revision: u64) {
    if state.has_deletion_proofs() {
        for row in change.rows.iter_mut().filter_map(|(_, row)| row.as_mut()) {
            row.pinned = revision;
        }
        (state.retention.pinned, change.changed) = (revision, true);
    }
}

pub(super) fn remove_pin(
    rows: &dyn RefRows,
    refs: Vec<(RefKey, u64)>,
    id: &PinId,
) -> Result<Result<Change, Rejection>, Error> {
    change(rows, refs, |row| row.retain_pins(|other, _| other != id))
}

/// Takes parts of artifacts out of what refs promise, so that their blobs may go.
pub(super) fn trim(
    rows: &dyn RefRows,
    refs: Vec<(RefKey, u64)>,
    parts: ArtifactParts,
    unless_pinned_at: Option<u64>,
) -> Result<Result<Change, Rejection>, Error> {
    change(rows, refs, |row| {
        if !is_spared(row, unless_pinned_at) {
            row.without |= parts;
        }
    })
}

pub(super) fn archive(
    state: &ClusterState,
    rows: &dyn RefRows,
    refs: Vec<(RefKey, u64)>,
    id: ArchiveId,
    round: Option<u64>,
) -> Result<Result<Change, Rejection>, Error> {
    let archive = state.archive.as_ref().filter(|it| it.config.id == id);
    match archive.map(|archive| archive.check_round(round)) {
        None => Ok(Err("the cluster does not use this archive".into())),
        Some(Err(reason)) => Ok(Err(reason)),
        Some(Ok(())) => change(rows, refs, |row| row.archive = Some(id)),
    }
}

pub(super) fn unarchive(
    state: &ClusterState,
    rows: &dyn RefRows,
    refs: Vec<(RefKey, u64)>,
    round: u64,
    now: u64,
) -> Result<Result<Change, Rejection>, Error> {
    match state.archive.as_ref().map(|it| it.check_round(Some(round))) {
        None => Ok(Err(NO_ARCHIVE.into())),
        Some(Err(reason)) => Ok(Err(reason)),
        Some(Ok(())) => change(rows, refs, |row| {
            if !row.is_pinned_at(now) {
                row.archive = None;
            }
        }),
    }
}

fn change(
    rows: &dyn RefRows,
    refs: Vec<(RefKey, u64)>,
    change: impl Fn(&mut Ref),
) -> Result<Result<Change, Rejection>, Error> {
    if let Err(reason) = check_count(refs.len()) {
        return Ok(Err(reason));
    }
    let mut changed = Vec::new();
    for (key, revision) in refs {
        if let Some(mut row) = rows.get(&key)?.filter(|row| row.revision == revision) {
            change(&mut row);
            changed.push((key, Some(row)));
        }
    }
    Ok(Ok(Change {
        changed: false,
        rows: changed,
    }))
}
