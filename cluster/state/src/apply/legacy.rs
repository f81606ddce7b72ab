//! Commands that newer ones have superseded.
//!
//! They are proposed only at earlier cluster versions, all of which Weir still runs, and they
//! remain in old logs. Their effects must not change, because a node that replays such a log has to
//! reach the same state as the nodes that applied it with an earlier release.

use super::{
    CHANGED, Change, Failure, Rejection, UNCHANGED,
    pins::{announce, change_pin},
    refs::check_keys,
};
use crate::{
    ClusterState, Pin, PinId, Ref, RefKey, RefValue, ResultFilter, history::Lane,
    records::transaction::Transaction,
};

/// Applies `SetRefs`, which `Publish` supersedes for pushes and `ReplaceRefs` for restores.
pub(super) fn set_refs(
    rows: &mut Transaction<'_>,
    keys: Vec<RefKey>,
    value: &RefValue,
) -> Result<Change, Failure> {
    set(rows, keys, value, |held| held.is_pinned_at(value.pushed_at))
}

/// Applies `PushRefs`, which `Publish` supersedes.
pub(super) fn push_refs(
    rows: &mut Transaction<'_>,
    keys: Vec<RefKey>,
    value: &RefValue,
    now: u64,
) -> Result<Change, Failure> {
    set(rows, keys, value, |held| held.is_pinned_at(now))
}

/// Applies `MirrorRefs`, which `Publish` supersedes.
pub(super) fn mirror_refs(
    rows: &mut Transaction<'_>,
    keys: Vec<RefKey>,
    value: &RefValue,
    now: u64,
) -> Result<Change, Failure> {
    let stays = |held: &Ref| held.value.upstream().is_none() || held.is_pinned_at(now);
    set(rows, keys, value, stays)
}

/// Applies `PinRefs` with a pin, which `AddPin` supersedes. It sets or overwrites the unnamed pin
/// of each ref. Without a pin, `PinRefs` is still the current way to remove the unnamed one.
pub(super) fn pin_refs(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    pin: &Pin,
) -> Result<Change, Failure> {
    pin.check()?;
    let pinned = state.has_deletion_proofs().then_some(rows.revision);
    change_pin(rows, refs, &PinId::default(), None, |row| {
        row.pin = Some(pin.clone());
        row.pinned = pinned.unwrap_or(row.pinned);
    })?;
    Ok(announce(state, rows.revision))
}

/// Applies `PurgeResults`, which `PurgeResultsAt` supersedes.
pub(super) fn purge_results(
    state: &mut ClusterState,
    results: ResultFilter,
    revision: u64,
) -> Result<Change, Rejection> {
    state.purges.add(revision, results).map(|()| CHANGED)
}

/// Sets refs, skipping existing ones for which `stays` returns `true`.
fn set(
    rows: &mut Transaction<'_>,
    keys: Vec<RefKey>,
    value: &RefValue,
    stays: impl Fn(&Ref) -> bool,
) -> Result<Change, Failure> {
    check_keys(keys.iter())?;
    let row = Ref::new(value.clone(), rows.revision);
    for key in keys {
        let held = rows.get(&key)?;
        match &held {
            Some(held) if stays(held) => continue,
            Some(held) if !held.value.means_the_same(value) => {
                rows.log_ref(Lane::Pushes, &key, [Some(held), Some(&row)], "")?;
            }
            _ => {}
        }
        rows.write(key, held.as_ref(), Some(row.clone()))?;
    }
    Ok(UNCHANGED)
}
