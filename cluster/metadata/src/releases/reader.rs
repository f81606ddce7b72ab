//! Looks up the names, owners, notes and expiry times of the releases that refs belong to.

use std::{collections::BTreeMap, mem, ops::Deref};

use parking_lot::Mutex;
use weir_core::{Error, blocking::in_place};

use super::ReleaseSet;
use crate::{
    Pin, PinId, Ref, RefKey,
    consensus::Consensus,
    records::{Record, RecordKey},
};

type Condition = Box<dyn Fn(&PinId, &Pin) -> bool + Send + Sync>;

/// Reads the pins of refs, or those that meet a condition. It reads and tests each release once,
/// so use one reader for all refs of a request. `C` is a pointer to the [`Consensus`].
pub struct ReleaseReader<C> {
    consensus: C,
    condition: Condition,
    /// Cache of the releases read so far. The blocking mutex is held while the releases of one ref
    /// are read.
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    read: ReleaseSet,
    /// The numbers of the releases that meet the condition. `pins` has their contents.
    matching: ReleaseSet,
    pins: BTreeMap<u64, (PinId, Pin)>,
}

impl<C: Deref<Target: Consensus>> ReleaseReader<C> {
    /// Creates a reader that sees all pins.
    pub fn new(consensus: C) -> Self {
        Self::matching(consensus, |_, _| true)
    }

    /// Creates a reader that sees only the pins that meet `condition`.
    pub fn matching(
        consensus: C,
        condition: impl Fn(&PinId, &Pin) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            consensus,
            condition: Box::new(condition),
            cache: Mutex::default(),
        }
    }

    /// Returns whether a ref has a pin that meets the condition.
    pub fn has_any(&self, key: &RefKey, found: &Ref) -> Result<bool, Error> {
        let is_inline = found.pins().any(|(id, pin)| (self.condition)(id, pin));
        Ok(is_inline || !self.numbers(key, found)?.is_empty())
    }

    /// Replaces a ref's release memberships with inline pins, and drops the pins that do not meet
    /// the condition. The result can take megabytes, so do not hold many expanded refs in memory.
    pub fn expand(&self, key: &RefKey, found: &mut Ref) -> Result<(), Error> {
        self.expand_newest(key, found, usize::MAX)
    }

    /// Like `expand`, but includes only the `limit` most recently created releases.
    pub fn expand_newest(&self, key: &RefKey, found: &mut Ref, limit: usize) -> Result<(), Error> {
        let numbers = self.numbers(key, found)?;
        found.retain_pins(&self.condition);
        mem::take(&mut found.releases);
        found.pins.extend(
            numbers
                .iter()
                .rev()
                .take(limit)
                .filter_map(|number| self.get(number)),
        );
        Ok(())
    }

    /// Returns the numbers of the ref's releases that meet the condition.
    pub fn numbers(&self, key: &RefKey, found: &Ref) -> Result<ReleaseSet, Error> {
        if found.releases.is_empty() {
            return Ok(ReleaseSet::default());
        }
        let mut cache = self.cache.lock();
        let mut numbers = found.releases.numbers().clone();
        // A pin that was extended after the ref was read has a new number by now.
        while !numbers.difference(&cache.read).is_empty()
            && !in_place(|| self.read(&mut cache, &numbers))?
        {
            match self.consensus.applied_ref(key)? {
                Some(now) if now.revision == found.revision && now.releases.numbers != numbers => {
                    numbers = now.releases.numbers;
                }
                _ => break,
            }
        }
        Ok(numbers.intersection(&cache.matching))
    }

    /// Returns the pin of a release number that [`Self::numbers`] has returned.
    pub fn get(&self, number: u64) -> Option<(PinId, Pin)> {
        self.cache.lock().pins.get(&number).cloned()
    }

    /// Returns the ref's pin with this ID, ignoring the reader's condition. The ref's other
    /// releases are not read.
    pub fn pin_by_id(&self, found: &Ref, id: &PinId) -> Result<Option<Pin>, Error> {
        if !found.releases.is_empty()
            && let Some(Record::ReleaseName(named)) = self
                .consensus
                .applied_record(&RecordKey::ReleaseName(id.clone()))?
            && let Some(number) = named.intersection(found.releases.numbers()).iter().next()
            && let Some(Record::Release(release)) =
                self.consensus.applied_record(&RecordKey::Release(number))?
        {
            return Ok(Some(release.pin));
        }
        Ok(found.pin_by_id(id).cloned())
    }

    /// Adds releases to the cache. Returns `false` if one of them no longer exists.
    fn read(&self, cache: &mut Cache, numbers: &ReleaseSet) -> Result<bool, Error> {
        let mut is_complete = true;
        for number in numbers.difference(&cache.read).iter() {
            let record = self.consensus.applied_record(&RecordKey::Release(number))?;
            let Some(Record::Release(release)) = record else {
                is_complete = false;
                continue;
            };
            cache.read.insert(number);
            if (self.condition)(&release.id, &release.pin) {
                cache.matching.insert(number);
                cache.pins.insert(number, (release.id, release.pin));
            }
        }
        Ok(is_complete)
    }
}
