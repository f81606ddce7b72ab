//! Decides what a revert does to one ref, from its current value and its history.
//!
//! Nothing else is remembered between runs. Every intermediate state of a revert leads to the same
//! goal, which is why an interrupted revert can simply be repeated.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weir_core::Digest;
use weir_metadata::{
    Pin, PinId, Ref, RefKey, history::Entry, identity::IdentityPattern,
    refs::artifact_name::ArtifactName,
};

use super::origins::Origins;

/// Prefix of the reason with which a revert replaces or removes a ref. Later reverts recognize
/// those entries by it, so it must not change.
pub(super) const REVERTED: &str = "reverted";

/// The writer whose changes are undone, and the Unix time from which they are undone.
pub(super) struct Writer {
    pub(super) pattern: IdentityPattern,
    pub(super) since: u64,
    pub(super) origins: Origins,
}

/// The recorded changes of one ref, oldest first.
pub(super) struct Timeline {
    pub(super) key: RefKey,
    pub(super) values: Vec<ValueChange>,
    pub(super) pins: Vec<(Target, Arc<PinChange>)>,
    /// The digests among `values` and the current value that are blocked already.
    pub(super) blocked: BTreeSet<Digest>,
}

pub(super) struct ValueChange {
    pub(super) old: Option<Box<Ref>>,
    pub(super) new: Option<Box<Ref>>,
    pub(super) cause: Cause,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Writer,
    Revert,
    Cluster,
    Other,
}

pub(super) struct PinChange {
    pub(super) id: PinId,
    pub(super) old: Option<Pin>,
    pub(super) new: Option<Pin>,
    pub(super) is_by_writer: bool,
}

/// Identifies the value that a pin was set on, by the first half of its hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target([u8; 16]);

/// The successive states of a pin since somebody else last changed it: first the state to restore,
/// then each state that the writer has set. There are at least two.
pub(super) type PinStates = Vec<Option<Pin>>;

/// The value that a ref should have after the revert.
pub(super) struct Goal<'a> {
    /// `true` if the writer caused the current value, or its absence, so that it has to change.
    pub(super) changes: bool,
    pub(super) value: Option<&'a Ref>,
    pub(super) blocks: BTreeMap<Digest, NewBlock>,
}

/// The block that a revert sets on one of the writer's values.
pub(super) struct NewBlock {
    /// The identity that pushed the value.
    pub(super) writer: String,
    /// `true` if no other writer had pushed the value before, in any instance.
    pub(super) holds_everywhere: bool,
}

impl Writer {
    /// Returns whether the writer introduced this value in its instance. A repeated push by
    /// somebody else does not change that.
    pub(super) fn introduced(&self, value: &Ref) -> bool {
        let (by, at) = value.origin();
        at >= self.since && self.pattern.matches(by)
    }

    /// Returns whether the writer introduced this value, or it is a copy of the writer's artifact.
    /// Other values need not be copies: everybody who fetches a source gets the same bytes, whereas
    /// an artifact contains the log of its build.
    pub(super) fn pushed(&self, key: &RefKey, value: &Ref) -> bool {
        self.introduced(value)
            || self.origins.pusher(key, value).is_some() && ArtifactName::of(key).is_some()
    }

    fn block(&self, key: &RefKey, value: &Ref) -> NewBlock {
        let first = self.origins.pusher(key, value);
        NewBlock {
            writer: first.unwrap_or(value.origin().0).to_owned(),
            holds_everywhere: first.is_some(),
        }
    }

    pub(super) fn made(&self, entry: &Entry) -> bool {
        entry.at >= self.since && !entry.author.is_cluster() && self.pattern.matches(entry.by())
    }
}

impl From<Digest> for Target {
    fn from(digest: Digest) -> Self {
        Self(std::array::from_fn(|index| digest.hash[index]))
    }
}

impl Timeline {
    /// Walks back from the current value to the newest one that the writer did not cause.
    pub(super) fn goal<'a>(&'a self, current: Option<&'a Ref>, writer: &Writer) -> Goal<'a> {
        let key = &self.key;
        let mut blocks = self.superseded(writer);
        let mut value = current;
        let mut earlier = &self.values[..];
        let mut changes = false;
        let mut was_reverted = false;
        loop {
            // Never return to a value that another revert has rejected.
            let is_rejected =
                |value: &Ref| was_reverted || self.blocked.contains(&value.value.digest);
            let goes_on = is_writers(key, value, earlier, writer)
                || changes && value.is_some_and(is_rejected);
            if !goes_on {
                break;
            }
            if let Some(bad) = value.filter(|value| !was_reverted && writer.pushed(key, value)) {
                blocks.insert(bad.value.digest, writer.block(key, bad));
            }
            changes = true;
            (value, earlier, was_reverted) = match change_to(value, earlier) {
                Some((change, rest)) => {
                    (change.old.as_deref(), rest, change.cause == Cause::Revert)
                }
                // The creation of a ref has no entry.
                None => (None, earlier, false),
            };
        }
        let kept = value.map(|value| value.value.digest);
        blocks.retain(|digest, _| Some(*digest) != kept && !self.blocked.contains(digest));
        Goal {
            changes,
            value,
            blocks,
        }
    }

    /// Returns the writer's values that are no longer current, since CI runners may have pulled
    /// those too. Values that were reverted before are omitted, because their blocks may have been
    /// lifted.
    fn superseded(&self, writer: &Writer) -> BTreeMap<Digest, NewBlock> {
        let mut seen = BTreeSet::new();
        let mut values = BTreeMap::new();
        for change in &self.values {
            let Some(old) = &change.old else { continue };
            let digest = old.value.digest;
            if seen.insert(digest) && writer.pushed(&self.key, old) {
                values.insert(digest, writer.block(&self.key, old));
            }
            if change.cause == Cause::Revert {
                values.remove(&digest);
            }
        }
        values
    }

    /// Returns the pins whose latest changes are the writer's.
    pub(super) fn changed_pins(&self) -> BTreeMap<(Target, &PinId), PinStates> {
        let mut pins = BTreeMap::<_, PinStates>::new();
        for (target, change) in &self.pins {
            let states = pins.entry((*target, &change.id)).or_default();
            // There is no entry when a pin expires, or is restored together with its ref.
            match (states.last(), &change.old) {
                (Some(last), old) if last == old => {}
                (Some(Some(last)), None) if last.until.is_some() && states.len() > 1 => {
                    states.push(None)
                }
                (_, old) => *states = vec![old.clone()],
            }
            match states.iter().position(|state| *state == change.new) {
                _ if change.is_by_writer => states.push(change.new.clone()),
                // Somebody has undone some of the changes, for example with a later `--since`.
                Some(index) => states.truncate(index + 1),
                None => states.clear(),
            }
        }
        pins.retain(|_, states| states.len() > 1);
        pins
    }
}

/// Returns whether the writer caused a value, or the absence of one.
fn is_writers(key: &RefKey, value: Option<&Ref>, earlier: &[ValueChange], writer: &Writer) -> bool {
    value.is_some_and(|value| writer.pushed(key, value))
        || change_to(value, earlier).is_some_and(|(change, rest)| match change.cause {
            Cause::Writer => true,
            // The writer's value was evicted, or reverted while the previous one was unavailable.
            Cause::Cluster | Cause::Revert => {
                value.is_none() && is_writers(key, change.old.as_deref(), rest, writer)
            }
            Cause::Other => false,
        })
}

/// Splits off the last change, if that resulted in this value.
fn change_to<'a>(
    value: Option<&Ref>,
    changes: &'a [ValueChange],
) -> Option<(&'a ValueChange, &'a [ValueChange])> {
    changes
        .split_last()
        .filter(|(last, _)| match (&last.new, value) {
            (Some(new), Some(value)) => new.value.means_the_same(&value.value),
            (new, value) => new.is_none() && value.is_none(),
        })
}
