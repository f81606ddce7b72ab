//! Retention commands: trimming parts of artifacts, marking refs as archived, and ending a pass.

use std::collections::BTreeSet;

use weir_core::NodeId;

use super::{
    CHANGED, Change, ClusterState, Failure, Ref, Rejection, UNCHANGED, check_count, is_spared,
};
use crate::{
    RefFlags, RefKey,
    archive::{ArchiveId, NO_ARCHIVE},
    records::transaction::Transaction,
    refs::manifest::ArtifactParts,
    retention::{MAX_USAGE_ROWS, Usage},
};

/// Maximum size of the retention rules document, in bytes.
pub(crate) const MAX_RETENTION_BYTES: usize = 64 * 1024;

/// Ends a retention pass whose marks have fully reached `nodes`. The command is rejected if another
/// pass has ended or the rules have changed since this one began, because it may then have missed
/// blobs that must be retained.
pub(super) fn end_pass(
    state: &mut ClusterState,
    pass: u32,
    changed: u64,
    nodes: &BTreeSet<NodeId>,
    usage: Usage,
) -> Result<Change, Rejection> {
    let rows = [&usage.rules, &usage.instances, &usage.parts];
    if rows.iter().any(|rows| rows.len() > MAX_USAGE_ROWS) {
        return Err(format!(
            "a list in the retention usage has more than {MAX_USAGE_ROWS} rows"
        ));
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

/// Removes the given artifact parts from what the refs guarantee, so that their blobs can be
/// evicted.
pub(super) fn trim(
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    parts: ArtifactParts,
    unless_pinned_at: Option<u64>,
) -> Result<Change, Failure> {
    change(rows, refs, |row| {
        if !is_spared(row, unless_pinned_at) {
            row.without |= parts;
        }
    })
}

/// Lets rules retain refs that were pushed beyond the limit of the build reserve.
pub(super) fn retain(
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
) -> Result<Change, Failure> {
    change(rows, refs, |row| row.flags.remove(RefFlags::OVER_LIMIT))
}

pub(super) fn archive(
    state: &ClusterState,
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    id: ArchiveId,
    round: Option<u64>,
) -> Result<Change, Failure> {
    let archive = state
        .archive
        .as_ref()
        .filter(|archive| archive.config.id == id);
    match archive.map(|archive| archive.check_round(round)) {
        None => Err(Failure::Rejected(
            "the cluster does not use this archive".into(),
        )),
        Some(Err(reason)) => Err(reason.into()),
        Some(Ok(())) => change(rows, refs, |row| row.archive = Some(id)),
    }
}

pub(super) fn unarchive(
    state: &ClusterState,
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    round: u64,
    now: u64,
) -> Result<Change, Failure> {
    match state
        .archive
        .as_ref()
        .map(|archive| archive.check_round(Some(round)))
    {
        None => Err(Failure::Rejected(NO_ARCHIVE.into())),
        Some(Err(reason)) => Err(reason.into()),
        Some(Ok(())) => change(rows, refs, |row| {
            if !row.is_pinned_at(now) {
                row.archive = None;
            }
        }),
    }
}

fn change(
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    change: impl Fn(&mut Ref),
) -> Result<Change, Failure> {
    check_count(refs.len())?;
    for (key, revision) in refs {
        if let Some(old) = rows.get_at(&key, revision)? {
            let mut row = old.clone();
            change(&mut row);
            rows.write(key, Some(&old), Some(row))?;
        }
    }
    Ok(UNCHANGED)
}
