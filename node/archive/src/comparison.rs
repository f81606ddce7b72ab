//! Compares the refs of a backup with those of the cluster, without expanding their releases.

use std::sync::Arc;

use weir_core::Error;
use weir_metadata::{
    Pin, PinId, Ref, RefFlags,
    consensus::Consensus,
    records::{Record, RecordKey},
};

use crate::{backup_format::ReleaseTable, backups::ArchivedRef};

/// Compares the refs of one backup with the cluster's refs at one point in time. Its methods read
/// from disk.
pub(super) struct Comparison {
    consensus: Arc<dyn Consensus>,
    now: u64,
    /// `true` if the cluster has the retention rules of the backup.
    has_rules: bool,
    /// For each release of the backup, the numbers of the cluster's releases that have the same
    /// name and last at least as long.
    covering: Vec<Vec<u64>>,
}

impl Comparison {
    pub(super) fn new(consensus: Arc<dyn Consensus>, now: u64, has_rules: bool) -> Self {
        Self {
            consensus,
            now,
            has_rules,
            covering: Vec::new(),
        }
    }

    /// `true` if the cluster protects a ref at least as well as the backup did.
    pub(super) fn is_merged(&mut self, saved: &ArchivedRef, table: &ReleaseTable) -> bool {
        let Ok(Some(found)) = self.consensus.applied_ref(&saved.key) else {
            return false;
        };
        let now = self.now;
        let is_same = found.value.digest == saved.found.value.digest;
        let is_released = table.at(&saved.releases).any(|(_, pin)| pin.holds_at(now));
        if is_released || saved.found.is_pinned_at(now) {
            return is_same && self.has_pins(&found, saved, table).unwrap_or(false);
        }
        // Without a pin, a restore keeps the cluster's ref even if it differs, unless it is a
        // failure.
        let is_success = saved.found.flags & !(RefFlags::UNRETAINED | RefFlags::OVER_LIMIT)
            == RefFlags::INSPECTED;
        let would_heal = is_success && found.is_failure() && !found.is_pinned_at(now);
        !would_heal && (self.has_rules || found.archive == saved.found.archive)
    }

    fn has_pins(
        &mut self,
        found: &Ref,
        saved: &ArchivedRef,
        table: &ReleaseTable,
    ) -> Result<bool, Error> {
        for (id, pin) in &table.pins()[self.covering.len()..] {
            self.covering.push(self.releases_covering(id, pin)?);
        }
        let numbers: Vec<u64> = found.releases.numbers().iter().collect();
        let is_settled = |id: &PinId, pin: &Pin| !pin.holds_at(self.now) || found.covers(id, pin);
        let has_release = |position: u32| {
            let (id, pin) = &table.pins()[position as usize];
            let mut covering = self.covering[position as usize].iter();
            covering.any(|number| numbers.binary_search(number).is_ok()) || is_settled(id, pin)
        };
        Ok(saved.found.pins().all(|(id, pin)| is_settled(id, pin))
            && saved.releases.iter().all(has_release))
    }

    fn releases_covering(&self, id: &PinId, pin: &Pin) -> Result<Vec<u64>, Error> {
        let mut covering = Vec::new();
        let read = |key| self.consensus.applied_record(&key);
        if let Some(Record::ReleaseName(numbers)) = read(RecordKey::ReleaseName(id.clone()))? {
            for number in numbers.iter() {
                if let Some(Record::Release(release)) = read(RecordKey::Release(number))?
                    && release.pin.end() >= pin.end()
                {
                    covering.push(number);
                }
            }
        }
        Ok(covering)
    }
}
