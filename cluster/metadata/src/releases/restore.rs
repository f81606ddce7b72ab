//! Adds many pins to many refs in one command, for a restore from a backup.
//!
//! One command for each release would repeat the keys of the shared refs thousands of times, and one
//! for each ref would repeat the releases. A [`PinBatch`] names each of them once.

use serde::{Deserialize, Serialize};
use weir_core::Error;

use super::ReleaseSet;
use crate::{NewPin, Pin, PinId, RefKey, history::Description, records::transaction::Transaction};

/// Maximum numbers of pins and refs in one batch. Every node blocks while applying a batch, for a
/// time proportional to their product.
pub const MAX_BATCH_PINS: usize = 256;
pub const MAX_BATCH_REFS: usize = 128;

/// A batch of named or owned pins, and the refs to add them to.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinBatch {
    pub pins: Vec<(PinId, Pin)>,
    /// Each ref with the revision that it has to have, and the indexes of its pins.
    pub refs: Vec<(RefKey, u64, Vec<u32>)>,
}

impl PinBatch {
    /// Fails with the reason if the batch is malformed or too large.
    pub fn check(&self) -> Result<(), String> {
        let count = self.pins.len();
        if count > MAX_BATCH_PINS || self.refs.len() > MAX_BATCH_REFS {
            return Err(format!(
                "expected at most {MAX_BATCH_PINS} pins and {MAX_BATCH_REFS} refs in one batch"
            ));
        }
        for (.., indexes) in &self.refs {
            if indexes.len() > count || indexes.iter().any(|index| *index as usize >= count) {
                return Err("a ref names a pin that is not listed".into());
            }
        }
        if self.pins.iter().any(|(id, _)| id.is_default()) {
            return Err("a release needs a name or an owner".into());
        }
        self.new_pins().try_for_each(|new| new.check())
    }

    /// Returns the pins as `weir ref pin` would add them without `--force`.
    pub(crate) fn new_pins(&self) -> impl Iterator<Item = NewPin> {
        let pins = self.pins.iter().cloned();
        let force = false;
        pins.map(move |(id, pin)| NewPin { id, pin, force })
    }

    pub(crate) fn text_bytes(&self) -> usize {
        let pins = self.pins.iter();
        let pins = pins.map(|(id, pin)| id.name.len() + id.owner.len() + pin.note.len());
        let refs = self.refs.iter();
        let refs = refs.map(|(key, _, indexes)| key.text_bytes() + 2 * indexes.len());
        pins.chain(refs).sum()
    }

    /// Summarizes the batch for the history. An entry for each pin would displace all older
    /// entries.
    pub(crate) fn description(&self) -> Description {
        Description {
            subject: "pins restored from a backup".into(),
            old: String::new(),
            new: format!("{} releases on {} refs", self.pins.len(), self.refs.len()),
        }
    }
}

impl Transaction<'_> {
    /// Applies a validated batch. Existing pins are never shortened, and pins that have expired at
    /// the Unix time `now` are skipped.
    pub(crate) fn restore_pins(&mut self, batch: PinBatch, now: u64) -> Result<(), Error> {
        let mut numbers = Vec::new();
        for (id, pin) in &batch.pins {
            numbers.push(self.find_or_create_release(id.clone(), pin.clone())?);
        }
        let mut rows = Vec::new();
        for (key, revision, indexes) in &batch.refs {
            if let Some(old) = self.get_at(key, *revision)? {
                // This migrates inline pins, whose numbers the next step has to see.
                self.write(key.clone(), Some(&old), Some(old.clone()))?;
                rows.push((key, indexes));
            }
        }
        let mut pins: Vec<(NewPin, u64, ReleaseSet)> = Vec::new();
        for (new, number) in batch.new_pins().zip(numbers) {
            let mut same_name_releases = self.numbers_of(&new.id)?;
            same_name_releases.remove(number);
            pins.push((new, number, same_name_releases));
        }
        for (key, indexes) in rows {
            let Some(old) = self.get(key)? else { continue };
            let mut row = old.clone();
            let mut joined = Vec::new();
            let own = indexes.iter().filter_map(|index| pins.get(*index as usize));
            for (new, number, same_name_releases) in own.filter(|(new, ..)| new.pin.holds_at(now)) {
                if same_name_releases.is_empty() {
                    joined.push((*number, new.pin.end()));
                    continue;
                }
                self.inline_pin(&mut row, &new.id)?;
                if !row.covers(&new.id, &new.pin) {
                    row.add_pin(new, now);
                }
            }
            row.releases.add_all(joined);
            row.pinned = self.revision;
            self.write(key.clone(), Some(&old), Some(row))?;
        }
        self.update_release_counts()
    }
}
