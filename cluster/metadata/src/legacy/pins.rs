//! Pins before cluster version 12, which stored all of them inline.

use super::{DELETION_PROOFS, RELEASES};
use crate::{
    ClusterState, ClusterVersion, Command, NewPin, Pin, PinId, Ref, RefKey,
    apply::{Change, Failure, UNCHANGED, check_count, dispatch, pins},
    records::transaction::Transaction,
};

/// The maximum number of named pins on a ref, and the maximum size of their names, owners and notes.
pub(super) const LIMITS: (usize, usize) = (400, 32 << 10);
/// The share of [`LIMITS`] that clients may use.
pub(super) const CLIENT_LIMITS: (usize, usize) = (300, 24 << 10);

pub(super) fn add(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    new: &NewPin,
    now: u64,
) -> Result<Change, Failure> {
    new.check()?;
    gain(state, rows, refs, &new.id, |row| {
        row.retain_pins(|_, pin| pin.holds_at(now));
        let mut pinned = row.clone();
        pinned.add_pin(new, now);
        if new.id.is_default() || fits_limits(&pinned, &new.id) {
            *row = pinned;
        }
    })
}

/// Sets the unnamed pin, even if the existing one lasts longer.
pub(super) fn overwrite(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    pin: &Pin,
) -> Result<Change, Failure> {
    pin.check()?;
    gain(state, rows, refs, &PinId::default(), |row| {
        row.set_pin(PinId::default(), pin.clone())
    })
}

pub(super) fn remove(
    version: ClusterVersion,
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    id: &PinId,
) -> Result<Change, Failure> {
    change(version, rows, refs, id, |row| {
        row.retain_pins(|other, _| other != id)
    })?;
    Ok(UNCHANGED)
}

/// Applies a command that changes only which parts of refs are kept, and where. Today's rules would
/// also move the pins of those refs to releases.
pub(super) fn leaving_pins_inline(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    command: Command,
) -> Result<Change, Failure> {
    let mut trial = Transaction::new(rows.rows, rows.revision);
    let change = dispatch(state, &mut trial, command)?;
    for (key, changed) in trial.take_refs() {
        if let (Some(mut row), Some(changed)) = (rows.get(&key)?, changed) {
            row.without = changed.without;
            row.archive = changed.archive;
            rows.put(key, Some(row));
        }
    }
    Ok(change)
}

/// Lets `edit` add the pin `id` to refs, and records that where the cluster version does.
fn gain(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    id: &PinId,
    edit: impl Fn(&mut Ref),
) -> Result<Change, Failure> {
    let revision = (state.version >= DELETION_PROOFS).then_some(rows.revision);
    change(state.version, rows, refs, id, |row| {
        edit(row);
        row.pinned = revision.unwrap_or(row.pinned);
    })?;
    Ok(revision.map_or(UNCHANGED, |revision| pins::announce(state, revision)))
}

fn change(
    version: ClusterVersion,
    rows: &mut Transaction<'_>,
    refs: Vec<(RefKey, u64)>,
    id: &PinId,
    edit: impl Fn(&mut Ref),
) -> Result<(), Failure> {
    if version >= RELEASES {
        return pins::change_pin(rows, refs, id, None, edit);
    }
    check_count(refs.len())?;
    for (key, revision) in refs {
        if let Some(mut row) = rows.get_at(&key, revision)? {
            edit(&mut row);
            rows.put(key, Some(row));
        }
    }
    Ok(())
}

/// Returns `true` if a ref that has just gained the pin `added` is within the limits.
fn fits_limits(row: &Ref, added: &PinId) -> bool {
    let fits = |(max_count, max_bytes), counts: fn(&PinId) -> bool| {
        let pins = row.pins().filter(|(id, _)| counts(id));
        let sizes =
            Vec::from_iter(pins.map(|(id, pin)| id.name.len() + id.owner.len() + pin.note.len()));
        sizes.len() <= max_count && sizes.iter().sum::<usize>() <= max_bytes
    };
    fits(LIMITS, |id| !id.is_default())
        && (added.owner.is_empty() || fits(CLIENT_LIMITS, |id| !id.owner.is_empty()))
}
