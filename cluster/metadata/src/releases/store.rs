//! Moves pins between refs and release records while a command is applied.
//!
//! The rules for pins are written once, for a pin that is inline in its ref. A command takes the
//! one pin that it changes out of its release, applies those rules, and writes the ref. Writing
//! moves every inline pin to a release, which also migrates the pins of earlier cluster versions.

use std::mem;

use weir_core::Error;

use super::{Memberships, Release, ReleaseSet, ReleaseTotals};
use crate::{
    Pin, PinId, Ref,
    records::{Record, RecordKey, transaction::Transaction},
};

/// Number of most recent releases of one name that are searched for one with the same note and
/// expiry. Missing an older match only costs a duplicate record.
const SEARCHED_RELEASES: usize = 64;

impl Transaction<'_> {
    /// Replaces the named pins of a ref by memberships.
    pub(crate) fn move_pins_to_releases(&mut self, row: &mut Ref) -> Result<(), Error> {
        for (id, pin) in row.pins.extract_if(.., |id, _| !id.is_default()) {
            let end = pin.end();
            row.releases.add(self.find_or_create_release(id, pin)?, end);
        }
        Ok(())
    }

    /// Makes the pin `id` the ref's only named inline pin, taking it out of its release.
    pub(crate) fn inline_pin(&mut self, row: &mut Ref, id: &PinId) -> Result<(), Error> {
        self.move_pins_to_releases(row)?;
        if row.releases.is_empty() {
            return Ok(());
        }
        for number in self
            .numbers_of(id)?
            .intersection(&row.releases.numbers)
            .iter()
        {
            row.pins.extend(
                self.release(number)?
                    .map(|release| (release.id, release.pin)),
            );
            row.releases.numbers.remove(number);
            if row.releases.is_empty() || row.releases.first_end != row.releases.last_end {
                self.retain_releases(row, |_| true)?;
            }
        }
        Ok(())
    }

    /// Removes a ref from the releases that have expired at the Unix time `now`.
    pub(crate) fn leave_ended_releases(&mut self, row: &mut Ref, now: u64) -> Result<(), Error> {
        if row.releases.first_end <= now {
            self.retain_releases(row, |end| now < end)
        } else {
            Ok(())
        }
    }

    /// Records which releases a ref joins and leaves, for updating their ref counts later.
    pub(crate) fn count_memberships(&mut self, old: Option<&Ref>, new: Option<&Ref>) {
        let none = ReleaseSet::default();
        let [old, new] = [old, new].map(|row| row.map_or(&none, |row| &row.releases.numbers));
        if old == new {
            return;
        }
        for (numbers, growth) in [(new.difference(old), 1), (old.difference(new), -1)] {
            for number in numbers.iter() {
                *self.release_growth.entry(number).or_default() += growth;
            }
        }
    }

    /// Writes the pending changes to the releases' ref counts, and deletes releases that have no
    /// refs left.
    pub(crate) fn update_release_counts(&mut self) -> Result<(), Error> {
        for (number, growth) in mem::take(&mut self.release_growth) {
            let Some(mut release) = self.release(number)? else {
                continue;
            };
            release.refs = release.refs.saturating_add_signed(growth);
            if release.refs == 0 {
                let mut numbers = self.numbers_of(&release.id)?;
                let mut totals = self.release_totals()?;
                numbers.remove(number);
                totals.count = totals.count.saturating_sub(1);
                self.write_indexes(release.id.clone(), numbers, totals);
            }
            let record = (release.refs > 0).then_some(Record::Release(release));
            self.set_record(RecordKey::Release(number), record);
        }
        Ok(())
    }

    pub(crate) fn release_totals(&self) -> Result<ReleaseTotals, Error> {
        Ok(match self.record(&RecordKey::ReleaseTotals)? {
            Some(Record::ReleaseTotals(totals)) => totals,
            _ => ReleaseTotals::default(),
        })
    }

    /// Retains the memberships whose expiry time satisfies `keep`, and recomputes the earliest and
    /// latest expiry.
    fn retain_releases(&mut self, row: &mut Ref, keep: impl Fn(u64) -> bool) -> Result<(), Error> {
        let mut numbers = row.releases.numbers.clone();
        let mut ends = Vec::new();
        for number in row.releases.numbers.iter() {
            match self.end_of(number)? {
                end if keep(end) => ends.push(end),
                _ => numbers.remove(number),
            }
        }
        row.releases = Memberships {
            numbers,
            first_end: ends.iter().copied().min().unwrap_or(0),
            last_end: ends.iter().copied().max().unwrap_or(0),
        };
        Ok(())
    }

    pub(crate) fn find_or_create_release(&mut self, id: PinId, pin: Pin) -> Result<u64, Error> {
        let mut numbers = self.numbers_of(&id)?;
        for number in numbers.iter().rev().take(SEARCHED_RELEASES) {
            if self
                .release(number)?
                .is_some_and(|release| release.pin == pin)
            {
                return Ok(number);
            }
        }
        let mut totals = self.release_totals()?;
        totals.count += 1;
        totals.last_number += 1;
        let number = totals.last_number;
        numbers.insert(number);
        self.write_indexes(id.clone(), numbers, totals);
        let release = Release { id, pin, refs: 0 };
        self.set_record(RecordKey::Release(number), Some(Record::Release(release)));
        // The release is deleted again if the command leaves it without a ref.
        self.release_growth.insert(number, 0);
        Ok(number)
    }

    fn write_indexes(&mut self, id: PinId, numbers: ReleaseSet, totals: ReleaseTotals) {
        let name = (!numbers.is_empty()).then_some(Record::ReleaseName(numbers));
        self.set_record(RecordKey::ReleaseName(id), name);
        self.set_record(
            RecordKey::ReleaseTotals,
            Some(Record::ReleaseTotals(totals)),
        );
    }

    fn end_of(&mut self, number: u64) -> Result<u64, Error> {
        if let Some(end) = self.release_ends.get(&number) {
            return Ok(*end);
        }
        let end = self
            .release(number)?
            .map_or(u64::MAX, |release| release.pin.end());
        self.release_ends.insert(number, end);
        Ok(end)
    }

    fn release(&self, number: u64) -> Result<Option<Release>, Error> {
        Ok(match self.record(&RecordKey::Release(number))? {
            Some(Record::Release(release)) => Some(release),
            _ => None,
        })
    }

    pub(super) fn numbers_of(&self, id: &PinId) -> Result<ReleaseSet, Error> {
        Ok(match self.record(&RecordKey::ReleaseName(id.clone()))? {
            Some(Record::ReleaseName(numbers)) => numbers,
            _ => ReleaseSet::default(),
        })
    }
}
