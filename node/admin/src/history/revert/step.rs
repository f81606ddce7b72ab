//! The revert's actions for one ref, and the commands that carry them out for a batch of refs.

use std::collections::BTreeMap;

use weir_core::{Digest, Error};
use weir_metadata::{
    Command, NewPin, Pin, PinId, Ref, RefKey,
    blocks::in_all_instances,
    consensus::Consensus,
    push::{Block, Replacement},
    refs::rows::named_pin,
    releases::ReleaseReader,
};
use weir_proto::cluster::{RevertedRef, reverted_ref::Action};

use super::plan::{NewBlock, PinStates, REVERTED, Target, Timeline, Writer};
use crate::{history::ref_name, refs::REF_BATCH_SIZE};

/// Number of pins that one command restores together with their refs. They take at most about 1
/// MiB.
const PIN_BATCH_SIZE: usize = 1_024;

/// Maximum number of pins that one message lists by name.
const MAX_NAMED_PINS: usize = 3;

pub(super) type Releases<'a> = ReleaseReader<&'a dyn Consensus>;
type ChangedPins<'a> = BTreeMap<(Target, &'a PinId), PinStates>;

pub(super) struct Step {
    pub(super) key: RefKey,
    pub(super) current: Option<Ref>,
    pub(super) action: Action,
    /// The value to restore, without pins.
    pub(super) previous: Option<Ref>,
    pub(super) removed_pins: Vec<(PinId, Pin)>,
    pub(super) restored_pins: Vec<(PinId, Pin)>,
    pub(super) blocks: BTreeMap<Digest, NewBlock>,
    /// Why the ref is skipped, or why something cannot be restored.
    pub(super) reason: String,
}

impl Step {
    pub(super) fn plan(
        key: RefKey,
        current: Option<Ref>,
        timeline: &Timeline,
        writer: &Writer,
        releases: &Releases<'_>,
        now: u64,
    ) -> Result<Self, Error> {
        let goal = timeline.goal(current.as_ref(), writer);
        let mut step = Self {
            key,
            current: current.clone(),
            action: match (goal.changes, goal.value, &current) {
                (true, Some(_), _) => Action::Restore,
                (true, None, Some(_)) => Action::Remove,
                _ => Action::Pins,
            },
            previous: goal.value.filter(|_| goal.changes).cloned(),
            removed_pins: Vec::new(),
            restored_pins: Vec::new(),
            blocks: goal.blocks,
            reason: String::new(),
        };
        let pins = timeline.changed_pins();
        step.undo_pins(goal.value, &pins, releases, now)?;
        if let Some(bad) = current
            .as_ref()
            .filter(|value| goal.changes && value.is_pinned_at(now))
        {
            let mut bad = bad.clone();
            releases.expand(&step.key, &mut bad)?;
            bad.retain_pins(|_, pin| pin.holds_at(now));
            step.unpin_or_skip(&bad, &pins, writer);
        }
        Ok(step)
    }

    /// Undoes the writer's changes to the pins of the value that the ref will have.
    fn undo_pins(
        &mut self,
        value: Option<&Ref>,
        pins: &ChangedPins<'_>,
        releases: &Releases<'_>,
        now: u64,
    ) -> Result<(), Error> {
        let in_force = |pin: &Option<Pin>| pin.clone().filter(|pin| pin.holds_at(now));
        let mut lost = Vec::new();
        for (&(target, id), states) in pins {
            let original = states.first().and_then(in_force);
            let Some(value) = value.filter(|value| target == value.value.digest.into()) else {
                lost.extend(original.map(|_| id));
                continue;
            };
            let held = in_force(&releases.pin_by_id(value, id)?);
            let is_current =
                self.action == Action::Restore || held == states.last().and_then(in_force);
            match original {
                _ if !is_current || original == held => {}
                Some(pin) => self.restored_pins.push((id.clone(), pin)),
                None => self.removed_pins.extend(held.map(|pin| (id.clone(), pin))),
            }
        }
        if !lost.is_empty() {
            self.reason = format!(
                "cannot restore {}, because the pinned value was replaced or removed",
                pins_text(lost)
            );
        }
        Ok(())
    }

    /// Removes the writer's pins from its value, unless somebody else has pinned that too.
    fn unpin_or_skip(&mut self, bad: &Ref, pins: &ChangedPins<'_>, writer: &Writer) {
        // A pin is always newer than its value, so its owner decides even without a history entry.
        let is_writers = |id: &PinId| {
            let states = pins.get(&(bad.value.digest.into(), id));
            states.is_some_and(|states| states.contains(&None))
                || !id.owner.is_empty() && writer.pattern.matches(&id.owner)
        };
        let foreign = Vec::from_iter(bad.pins().map(|(id, _)| id).filter(|id| !is_writers(id)));
        if foreign.is_empty() {
            self.removed_pins = bad
                .pins()
                .map(|(id, pin)| (id.clone(), pin.clone()))
                .collect();
        } else {
            self.skip(format!(
                "it is pinned by somebody else, with {}",
                pins_text(foreign)
            ));
        }
    }

    pub(super) fn skip(&mut self, reason: String) {
        (self.action, self.previous, self.reason) = (Action::Skip, None, reason);
        self.removed_pins.clear();
        self.restored_pins.clear();
        self.blocks.clear();
    }

    /// Abandons the restoration of the previous value and pins. The writer's value is still
    /// removed.
    pub(super) fn restore_nothing(&mut self, reason: String) {
        if self.previous.take().is_some() {
            self.action = match self.current {
                Some(_) => Action::Remove,
                None => Action::Pins,
            };
        }
        self.reason = if self.restored_pins.is_empty() {
            reason
        } else {
            format!("{reason}; cannot restore {}", self.restored_pins_text())
        };
        self.restored_pins.clear();
    }

    /// Returns whether the commands have had their effect on the ref, which is now `after`.
    pub(super) fn is_done(&self, after: Option<&Ref>) -> bool {
        match self.action {
            Action::Restore | Action::Remove => {
                after.map(|value| &value.value) == self.previous.as_ref().map(|value| &value.value)
            }
            Action::Pins if self.changes_pins() => {
                after.map(|value| value.revision) == self.revision()
            }
            Action::Pins | Action::Skip | Action::Leave => true,
        }
    }

    /// Returns the report of this step for the operator, if there is anything to report.
    pub(super) fn report(&self) -> Option<RevertedRef> {
        let digest = |value: &Option<Ref>| {
            value
                .iter()
                .map(|value| value.value.digest.to_string())
                .collect()
        };
        let pins =
            |pins: &[(PinId, Pin)]| pins.iter().map(|(id, pin)| named_pin(id, pin)).collect();
        let action = match self.action {
            Action::Pins if self.changes_pins() => Action::Pins,
            Action::Pins if self.reason.is_empty() => return None,
            Action::Pins => Action::Leave,
            action => action,
        };
        Some(RevertedRef {
            name: Some(ref_name(&self.key)),
            action: action.into(),
            digest: digest(&self.current),
            restored_digest: digest(&self.previous),
            removed_pins: pins(&self.removed_pins),
            restored_pins: pins(&self.restored_pins),
            reason: self.reason.clone(),
        })
    }

    /// Returns the records of this step's blocks, each with the identity that pushed the value.
    pub(super) fn block_records(&self) -> impl Iterator<Item = (&str, (RefKey, Digest))> {
        self.blocks.iter().flat_map(|(target, block)| {
            let everywhere = (block.holds_everywhere).then(|| in_all_instances(&self.key, *target));
            let records = everywhere.into_iter().chain([(self.key.clone(), *target)]);
            records.map(|record| (&*block.writer, record))
        })
    }

    fn changes_pins(&self) -> bool {
        !self.removed_pins.is_empty() || !self.restored_pins.is_empty()
    }

    fn revision(&self) -> Option<u64> {
        self.current.as_ref().map(|value| value.revision)
    }

    fn restored_pins_text(&self) -> String {
        pins_text(self.restored_pins.iter().map(|(id, _)| id).collect())
    }
}

/// Returns the commands for a batch, in the order in which they have to be applied.
///
/// Blocks come first, so that no runner pushes a value back in between. Pins are restored before
/// others are removed, so that a good ref is never left unpinned.
pub(super) fn commands(steps: &[Step], now: u64) -> Vec<Command> {
    let mut blocks = BTreeMap::<_, Vec<_>>::new();
    let mut pins = BTreeMap::<_, Vec<_>>::new();
    let mut unpins = BTreeMap::<_, Vec<_>>::new();
    let mut replacements = BTreeMap::<_, Vec<_>>::new();
    for step in steps {
        let key = &step.key;
        let expected = step.revision();
        let current = || expected.map(|revision| (key.clone(), revision));
        for (writer, record) in step.block_records() {
            blocks.entry(writer).or_default().push(record);
        }
        for (id, _) in &step.removed_pins {
            unpins.entry(id).or_default().extend(current());
        }
        // Restore a value together with its pins, so that an interruption cannot separate them.
        let mut with = step.previous.clone();
        for (id, pin) in step.restored_pins.iter().cloned() {
            match &mut with {
                Some(previous) => previous.set_pin(id, pin),
                None => pins.entry((id, pin)).or_default().extend(current()),
            }
        }
        if matches!(step.action, Action::Restore | Action::Remove) {
            let why = if step.restored_pins.is_empty() {
                REVERTED.to_owned()
            } else {
                format!("{REVERTED}, restoring {}", step.restored_pins_text())
            };
            let key = key.clone();
            replacements.entry(why).or_default().push(Replacement {
                key,
                expected,
                with,
            });
        }
    }
    let mut commands = Vec::new();
    for (writer, pushes) in blocks {
        commands.extend(
            pushes
                .chunks(REF_BATCH_SIZE)
                .map(|pushes| Command::BlockPushes {
                    pushes: pushes.to_vec(),
                    block: Some(Block {
                        writer: writer.to_owned(),
                        at: now,
                    }),
                }),
        );
    }
    commands.extend(pins.into_iter().map(|((id, pin), refs)| {
        let new = NewPin {
            id,
            pin,
            force: true,
        };
        Command::AddPin { refs, new, now }
    }));
    commands.extend(unpins.into_iter().map(|(id, refs)| Command::RemovePin {
        refs,
        id: id.clone(),
    }));
    for (why, refs) in replacements {
        let pins = refs
            .iter()
            .flat_map(|replacement| &replacement.with)
            .map(|found| found.pins().count());
        let batch_size = (PIN_BATCH_SIZE / pins.max().unwrap_or(0).max(1)).max(1);
        commands.extend(refs.chunks(batch_size).map(|refs| Command::ReplaceRefs {
            refs: refs.to_vec(),
            why: why.clone(),
            now,
        }));
    }
    commands
}

fn pins_text(pins: Vec<&PinId>) -> String {
    let names = pins
        .iter()
        .take(MAX_NAMED_PINS)
        .map(|id| match (&*id.name, &*id.owner) {
            ("", "") => "an unnamed pin".to_owned(),
            (name, "") => format!("pin {name:?}"),
            (name, owner) => format!("pin {name:?} of {owner}"),
        });
    let names = Vec::from_iter(names).join(", ");
    match pins.len().saturating_sub(MAX_NAMED_PINS) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}
