//! Commands that add and remove pins.

use std::collections::BTreeMap;

use super::{CHANGED, Change, Failure, UNCHANGED, check_count};
use crate::{
    ClusterState, NewPin, PinId, Ref, RefKey,
    records::transaction::Transaction,
    releases::{MAX_CLIENT_RELEASES, MAX_RELEASES, PinBatch},
};

pub(super) fn add(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    new: &NewPin,
    now: u64,
) -> Result<Change, Failure> {
    new.check()?;
    let revision = rows.revision;
    let releases = rows.release_totals()?.count;
    change_pin(rows, refs, &new.id, Some(now), |row| {
        row.add_pin(new, now);
        row.pinned = revision;
    })?;
    rows.update_release_counts()?;
    let limit = if new.id.owner.is_empty() {
        MAX_RELEASES
    } else {
        MAX_CLIENT_RELEASES
    };
    check_limit(rows, releases, limit)?;
    Ok(announce(state, rows.revision))
}

pub(super) fn restore(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    batch: PinBatch,
    now: u64,
) -> Result<Change, Failure> {
    batch.check()?;
    let releases = rows.release_totals()?.count;
    rows.restore_pins(batch, now)?;
    check_limit(rows, releases, MAX_RELEASES)?;
    Ok(announce(state, rows.revision))
}

/// Fails if a command has raised the number of releases from `before` to more than the limit.
fn check_limit(rows: &Transaction<'_>, before: u64, limit: u64) -> Result<(), Failure> {
    if rows.release_totals()?.count > before.max(limit) {
        return Err(format!("the cluster has reached the limit of {limit} releases; remove old ones with `weir ref unpin`").into());
    }
    Ok(())
}

pub(super) fn remove(
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    id: &PinId,
) -> Result<Change, Failure> {
    change_pin(rows, refs, id, None, |row| {
        row.retain_pins(|other, _| other != id)
    })?;
    Ok(UNCHANGED)
}

/// Records that refs have gained a pin, so that each node can mark their blobs.
pub(crate) fn announce(state: &mut ClusterState, revision: u64) -> Change {
    state.retention.pinned = revision;
    CHANGED
}

/// Applies `edit` to each ref with the pin `id` temporarily stored inline, and logs how that pin
/// changed. If `now` is given, the refs are also removed from releases that have expired by that
/// Unix time.
pub(crate) fn change_pin(
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    id: &PinId,
    now: Option<u64>,
    edit: impl Fn(&mut Ref),
) -> Result<(), Failure> {
    check_count(refs.len())?;
    let mut by_change = BTreeMap::<_, Vec<_>>::new();
    for (key, revision) in refs {
        let Some(old) = rows.get_at(&key, revision)? else {
            continue;
        };
        let mut row = old.clone();
        rows.inline_pin(&mut row, id)?;
        if let Some(now) = now {
            rows.leave_ended_releases(&mut row, now)?;
        }
        let before = row.pin_by_id(id).cloned();
        edit(&mut row);
        let after = row.pin_by_id(id).cloned();
        if before != after {
            by_change
                .entry([before, after])
                .or_default()
                .push((key.clone(), row.value.digest));
        }
        rows.write(key, Some(&old), Some(row))?;
    }
    for (change, refs) in by_change {
        rows.log_pins(id, change, &refs)?;
    }
    Ok(())
}
