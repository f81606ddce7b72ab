//! The commands and rules of the cluster versions before 15.
//!
//! No node serves clients at those versions, but their entries remain in Raft logs. A node that
//! replays one has to reach the same state as the nodes that applied it with an earlier release, so
//! nothing in this module may change.

mod command;
mod pins;
#[cfg(test)]
mod tests;

use weir_core::Error;

pub use self::command::Superseded;
use crate::{
    ClusterState, ClusterVersion, Command, Ref, RefFlags, RefKey, RefValue,
    apply::{
        CHANGED, Change, Failure, UNCHANGED, dispatch,
        refs::{check_keys, publish},
    },
    client_tokens::MAX_TOKEN_BYTES,
    history::Lane,
    push::{Decision, Push, PushedName},
    records::{Record, RecordKey, transaction::Transaction},
};

/// The first version with a running checksum of the applied log.
const CHECKSUMS: ClusterVersion = ClusterVersion(4);
/// The first version that records the revisions of pins, and whether a purged blob is small.
const DELETION_PROOFS: ClusterVersion = ClusterVersion(9);
/// The first version with release records and the history.
const RELEASES: ClusterVersion = ClusterVersion(12);

impl ClusterState {
    /// Returns `true` if the nodes keep a checksum of the log entries that follow this state.
    #[must_use]
    pub fn has_log_checksum(&self) -> bool {
        self.version >= CHECKSUMS
    }
}

/// Applies any command at a version before 15, and a superseded command at any version.
pub(crate) fn apply(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    command: Command,
) -> Result<Change, Failure> {
    let version = state.version;
    match command {
        Command::Superseded(command) => apply_superseded(state, rows, command),
        Command::SignIn {
            name,
            token,
            checklist: None,
        } => {
            let tokens = &mut state.client_tokens;
            tokens.add_person(&name, &token, None, MAX_TOKEN_BYTES, |_, other| {
                other.created_at
            })?;
            Ok(CHANGED)
        }
        Command::Publish(push) => publish(state, rows, push, decide),
        _ if version >= RELEASES => dispatch(state, rows, command),
        Command::Recorded { at, .. } => {
            start_history(rows, at)?;
            dispatch(state, rows, command)
        }
        Command::AddPin { refs, new, now } => pins::add(state, rows, refs, &new, now),
        Command::RemovePin { refs, id } => pins::remove(version, rows, refs, &id),
        Command::TrimRefs { .. } | Command::ArchiveRefs { .. } | Command::UnarchiveRefs { .. } => {
            pins::leaving_pins_inline(state, rows, command)
        }
        Command::PurgeResultsAt { results, at } => {
            state.purges.add_at(at, results)?;
            Ok(CHANGED)
        }
        _ if version >= DELETION_PROOFS => dispatch(state, rows, command),
        Command::PurgeBlob { hashes, at } => {
            state.blob_purges.add(&hashes, at)?;
            Ok(CHANGED)
        }
        Command::RaiseVersion { version } if version >= DELETION_PROOFS => {
            // Earlier versions may have left pins unrecorded and damage unreported.
            state.retention.pinned = rows.revision;
            state.retention.changed = rows.revision;
            if let Some(archive) = &mut state.archive {
                archive.requested += 1;
            }
            dispatch(state, rows, command)
        }
        _ => dispatch(state, rows, command),
    }
}

fn apply_superseded(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    command: Superseded,
) -> Result<Change, Failure> {
    match command {
        Superseded::SetRefs { keys, value } => set_refs(rows, keys, &value, |held| {
            held.is_pinned_at(value.pushed_at)
        }),
        Superseded::PushRefs { keys, value, now } => {
            set_refs(rows, keys, &value, |held| held.is_pinned_at(now))
        }
        Superseded::MirrorRefs { keys, value, now } => {
            let stays = |held: &Ref| held.value.upstream().is_none() || held.is_pinned_at(now);
            set_refs(rows, keys, &value, stays)
        }
        Superseded::PinRefs {
            refs,
            pin: Some(pin),
        } => pins::overwrite(state, rows, refs, &pin),
        Superseded::PinRefs { refs, pin: None } => {
            pins::remove(state.version, rows, refs, &Default::default())
        }
        Superseded::PurgeResults { results } => {
            state.purges.add(rows.revision, results)?;
            Ok(CHANGED)
        }
    }
}

/// Decides a push. A block holds only in its own instance, and a failed build replaces a successful
/// one under its weak key as any other build does.
fn decide(
    state: &ClusterState,
    rows: &Transaction<'_>,
    push: &Push,
    name: &PushedName,
    held: Option<&Ref>,
) -> Result<Decision, Error> {
    let block = RecordKey::Block(name.key.clone(), push.value.digest);
    let is_blocked = state.blocks > 0 && rows.record(&block)?.is_some();
    let mut name = name.clone();
    if held.is_some_and(|held| !held.is_failure() && !name.holds_strong_success(held)) {
        name.flags.remove(RefFlags::FAILED);
    }
    Ok(push.decide(state, &name, held, is_blocked))
}

/// Sets refs, except existing ones for which `stays` returns `true`.
fn set_refs(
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

/// Records that the history has no changes from before the Unix time `at`.
fn start_history(rows: &mut Transaction<'_>, at: u64) -> Result<(), Error> {
    let mut index = rows.history_index()?;
    for lane in Lane::ALL {
        index.lanes.entry(lane).or_default().discarded_until = Some(at);
    }
    rows.set_record(RecordKey::HistoryIndex, Some(Record::HistoryIndex(index)));
    Ok(())
}
