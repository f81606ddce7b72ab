//! Commands that set, replace and remove refs.

use weir_core::{Digest, Error};

use super::{
    CHANGED, Change, Failure, MAX_REF_KEY_BYTES, Rejection, UNCHANGED, check_count, is_spared, pins,
};
use crate::{
    ClusterState, Ref, RefKey, RefValue,
    blocks::is_blocked_in,
    history::{Author, Event, Lane},
    push::{Block, Decision, MAX_BLOCKS, Protection, Push, PushedName, Replacement},
    records::{Record, RecordKey, transaction::Transaction},
    refs::{FirstPush, RefFlags},
};

/// A function that decides the effect of a push on one of its keys, given that key's current ref.
type Decide = fn(
    &ClusterState,
    &Transaction<'_>,
    &Push,
    &PushedName,
    Option<&Ref>,
) -> Result<Decision, Error>;

/// Looks up the blocks of a pushed value, and calls [`Push::decide`].
pub(super) fn decide(
    state: &ClusterState,
    rows: &Transaction<'_>,
    push: &Push,
    name: &PushedName,
    held: Option<&Ref>,
) -> Result<Decision, Error> {
    let is_blocked = is_blocked_in(state, |key| rows.record(key), &name.key, push.value.digest)?;
    Ok(push.decide(state, name, held, is_blocked))
}

pub(crate) fn publish(
    state: &ClusterState,
    rows: &mut Transaction<'_>,
    mut push: Push,
    decide: Decide,
) -> Result<Change, Failure> {
    let mut names = std::mem::take(&mut push.names);
    check_keys(names.iter().map(|name| &name.key))?;
    names.sort_by(|one, other| one.key.cmp(&other.key));
    names.dedup_by(|one, other| one.key == other.key);
    let author = Author {
        identity: push.value.pushed_by.clone(),
        address: std::mem::take(&mut push.address),
    };
    rows.author = Some((author, push.value.pushed_at));
    let pushed = push.value.digest;
    let mut accepted = Vec::with_capacity(names.len());
    for name in names {
        let held = rows.get(&name.key)?;

        match decide(state, rows, &push, &name, held.as_ref())? {
            Decision::Set => accepted.push((name, held)),
            Decision::Skip => {}
            Decision::Drop(reason) => {
                let key = name.key;
                let kept = held.map(|held| held.value.digest);
                rows.log(
                    Lane::Dropped,
                    Event::Dropped {
                        key,
                        kept,
                        pushed,
                        reason,
                    },
                )?;
                return Ok(UNCHANGED);
            }
        }
    }
    for (name, held) in accepted {
        let new = pushed_row(&push.value, &name, held.as_ref(), rows.revision);
        if let Some(held) = held
            .as_ref()
            .filter(|held| !held.value.means_the_same(&new.value))
        {
            let lane = if name.holds_strong_success(held) && name.retains(state, held) {
                Lane::Retained
            } else {
                Lane::Pushes
            };
            rows.log_ref(lane, &name.key, [Some(held), Some(&new)], "")?;
        }
        rows.write(name.key, held.as_ref(), Some(new))?;
    }
    Ok(UNCHANGED)
}

/// Builds the row with which a push replaces the existing ref `held`.
fn pushed_row(value: &RefValue, name: &PushedName, held: Option<&Ref>, revision: u64) -> Ref {
    let mut new = Ref::new(value.clone(), revision);
    new.flags = name.flags;
    if name.protection == Some(Protection::Immutable) {
        // Otherwise a pusher could let the ref expire, and then replace it.
        new.value.expire_at = None;
    }
    if held.is_some_and(|held| !held.flags.contains(RefFlags::UNRETAINED)) {
        new.flags.remove(RefFlags::UNRETAINED);
    }
    // What was retained stays so. A weak key that moves would retain one more build.
    let stays_retained = |held: &Ref| {
        !held
            .flags
            .intersects(RefFlags::OVER_LIMIT | RefFlags::UNRETAINED)
            && (held.value.digest == value.digest || name.holds_strong_success(held))
    };
    if held.is_some_and(stays_retained) {
        new.flags.remove(RefFlags::OVER_LIMIT);
    }
    if let Some(held) = held.filter(|held| held.value.digest == value.digest) {
        let (by, at) = held.origin();
        new.first_push = Some(FirstPush {
            by: by.to_owned(),
            at,
        });
    }
    new
}

/// Removes each ref if it still has the given revision. A ref that has been rewritten since is left
/// alone, so that a withdrawal never removes a newer push.
pub(super) fn remove(
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    reason: &str,
    unless_pinned_at: Option<u64>,
) -> Result<Change, Failure> {
    check_count(refs.len())?;
    for (key, revision) in refs {
        let as_seen = |row: &Ref| row.revision == revision && !is_spared(row, unless_pinned_at);
        if let Some(old) = rows.get(&key)?.filter(as_seen) {
            rows.log_ref(rows.lane_of_author(), &key, [Some(&old), None], reason)?;
            rows.write(key, Some(&old), None)?;
        }
    }
    Ok(UNCHANGED)
}

/// Replaces each ref that has the expected revision and is not pinned at the Unix time `now`.
pub(super) fn replace(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    refs: Vec<Replacement>,
    reason: &str,
    now: u64,
) -> Result<Change, Failure> {
    check_keys(refs.iter().map(|replacement| &replacement.key))?;
    let mut adds_pin = false;
    for Replacement {
        key,
        expected,
        mut with,
    } in refs
    {
        let old = rows.get(&key)?;
        let is_expected = old.as_ref().map(|old| old.revision) == expected;
        if !is_expected || old.as_ref().is_some_and(|old| old.is_pinned_at(now)) {
            continue;
        }
        if let Some(new) = &mut with {
            if !new.releases.is_empty() {
                return Err(Rejection::from("the pins of a new ref have to be inline").into());
            }
            (new.revision, new.archive) = (rows.revision, None);
            new.pinned = if new.has_pins() { rows.revision } else { 0 };
            adds_pin |= new.has_pins();
        }
        if old.is_some() {
            rows.log_ref(
                rows.lane_of_author(),
                &key,
                [old.as_ref(), with.as_ref()],
                reason,
            )?;
        }
        rows.write(key, old.as_ref(), with)?;
    }
    Ok(if adds_pin {
        pins::announce(state, rows.revision)
    } else {
        UNCHANGED
    })
}

/// Adds flags that were found by inspecting the refs. Rewriting a ref also moves its inline pins to
/// releases.
pub(super) fn upgrade(
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64, RefFlags)>,
) -> Result<Change, Failure> {
    check_count(refs.len())?;
    for (key, revision, flags) in refs {
        if let Some(old) = rows.get_at(&key, revision)? {
            let mut new = old.clone();
            new.flags |= flags;
            rows.write(key, Some(&old), Some(new))?;
        }
    }
    Ok(UNCHANGED)
}

/// Blocks pushes of the given values to the given refs, or lifts those blocks if `block` is `None`.
pub(super) fn block(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    pushes: Vec<(RefKey, Digest)>,
    block: Option<&Block>,
) -> Result<Change, Failure> {
    check_keys(pushes.iter().map(|(key, _)| key))?;
    let mut count = state.blocks;
    for (key, target) in pushes {
        let key = RecordKey::Block(key, target);
        if rows.record(&key)?.is_some() != block.is_some() {
            count = count.saturating_add_signed(if block.is_some() { 1 } else { -1 });
            rows.set_record(key, block.cloned().map(Record::Block));
        }
    }
    if count > MAX_BLOCKS {
        return Err(format!("more than {MAX_BLOCKS} values would be blocked; lift older blocks with `weir revert --lift`").into());
    }
    Ok(if std::mem::replace(&mut state.blocks, count) == count {
        UNCHANGED
    } else {
        CHANGED
    })
}

pub(crate) fn check_keys<'a>(
    keys: impl ExactSizeIterator<Item = &'a RefKey>,
) -> Result<(), Rejection> {
    check_count(keys.len())?;
    match keys.map(RefKey::text_bytes).max() {
        None => Err("no keys to set".into()),
        Some(bytes) if bytes > MAX_REF_KEY_BYTES => Err(format!(
            "key of {bytes} bytes is longer than {MAX_REF_KEY_BYTES}"
        )),
        Some(_) => Ok(()),
    }
}
