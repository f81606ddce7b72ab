//! Finds the refs of one release in backups, for `weir restore --release`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use weir_admin::pin_label;
use weir_archive::backup_format::{SavedRecord, SavedRef, Verified};
use weir_core::{Digest, types::printable::printable};
use weir_metadata::{RefFlags, RefKey, refs::rows::ref_of_row};
use weir_proto::cluster::RefRow;

use super::{
    records::{Records, saved_value},
    report::Report,
};
use crate::cli::shared::{
    backups::source::{Opened, Source},
    terminal::note,
};

/// Maximum number of pin names that the error for an unknown name lists.
const MAX_LISTED_NAMES: usize = 200;

/// The maximum number of values of one ref that are considered, newest first.
const MAX_VALUES: usize = 128;

/// The values that the refs of a release have had across all backups.
#[derive(Default)]
pub(super) struct Release {
    /// The values of each ref, newest first. The first value always belongs to the release.
    values: BTreeMap<RefKey, Vec<Candidate>>,
}

struct Candidate {
    /// The saved ref, with all pins removed except those of the release.
    row: RefRow,
    target: Digest,
    /// `false` for an archived value that was replaced before the release was pinned.
    is_member: bool,
    is_blocked: bool,
}

impl Release {
    /// Finds the release `name`. Searches all backups of the source, because a later one may have
    /// lost the pin and then the content. Also returns the newest intact backup.
    pub(super) async fn find(source: &Source<'_>, name: &str) -> anyhow::Result<(Self, Opened)> {
        let mut release = Self::default();
        let mut names = BTreeSet::new();
        let newest = source
            .open_all(&mut |backup| release.search(backup, name, &mut names))
            .await?;
        if release.values.is_empty() {
            names.remove("");
            bail!(
                "no backup has a pin named {name:?}, or an archived ref with that URI. {}",
                names_text(&names)
            );
        }
        Ok((release, newest))
    }

    pub(super) fn is_archived(&self) -> bool {
        self.values
            .values()
            .flatten()
            .any(|candidate| candidate.row.archive != 0)
    }

    /// Excludes the values that a backup blocks.
    pub(super) fn exclude_blocks_of(&mut self, backup: &Verified) -> anyhow::Result<()> {
        for record in backup.records()? {
            // Blocks precede the history.
            let SavedRecord::Block { key, target, .. } = record? else {
                break;
            };
            for value in self.values.get_mut(&key).into_iter().flatten() {
                value.is_blocked |= value.target == target;
            }
        }
        Ok(())
    }

    /// Chooses one value for each ref, and reports the refs that have no usable value.
    pub(super) async fn choose(
        mut self,
        records: &mut Records,
        report: &mut Report,
    ) -> anyhow::Result<Vec<RefRow>> {
        let values: Vec<_> = self
            .values
            .values()
            .flatten()
            .map(|candidate| saved_value(&candidate.row))
            .collect();
        let inspected = records.inspect(&values).await?;
        for (value, found) in self.values.values_mut().flatten().zip(inspected) {
            value.row.flags = found.flags;
            value.is_blocked |= found.blocked;
        }
        let mut rows = Vec::new();
        for (key, values) in self.values {
            let Some(chosen) = best(&values) else {
                report.add_blocked(key);
                continue;
            };
            let uri = printable(&key.uri);
            if chosen.has(RefFlags::FAILED) {
                note(&format!(
                    "warning: {uri}: the backups have only a failed build"
                ));
            } else if chosen.target != values[0].target {
                note(&format!(
                    "{uri}: using an older value, since the newest is a failed build or blocked"
                ));
            }
            rows.push(chosen.row.clone());
        }
        Ok(rows)
    }

    /// Adds the release's values from a backup, and collects the backup's pin names. Backups must
    /// be searched newest first.
    fn search(
        &mut self,
        backup: &Verified,
        name: &str,
        names: &mut BTreeSet<String>,
    ) -> anyhow::Result<()> {
        let mut named = Vec::new();
        for (position, release) in (0..).zip(backup.summary.releases.pins()) {
            let label = pin_label(&release.0.name, &release.1.note);
            names.insert(label.to_owned());
            named.extend((label == name).then_some((position, release)));
        }
        for saved in backup.refs()? {
            let mut saved: SavedRef = saved?;
            names.extend(
                saved
                    .row
                    .pin
                    .take_if(|pin| pin.note != name)
                    .map(|pin| pin.note),
            );
            let is_in = |at: u32| saved.releases.within(at..at + 1).next().is_some();
            let row = saved.row_with(
                named
                    .iter()
                    .filter(|entry| is_in(entry.0))
                    .map(|entry| entry.1),
            );
            if row.pin.is_some() || row.archive != 0 {
                self.add(row, name)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, mut row: RefRow, name: &str) -> anyhow::Result<()> {
        let (key, found) = ref_of_row(row.clone(), 0).map_err(anyhow::Error::msg)?;
        let target = found.value.digest;
        let is_member = row.pin.is_some() || row.uri == name;
        if !is_member {
            let Some(newest) = self
                .values
                .get(&key)
                .and_then(|candidates| candidates.first())
            else {
                return Ok(());
            };
            (row.pin, row.pins) = (newest.row.pin.clone(), newest.row.pins.clone());
        }
        let values = self.values.entry(key).or_default();
        let is_known = |candidate: &Candidate| {
            candidate.target == target && (candidate.is_member || !is_member)
        };
        if values.len() < MAX_VALUES && !values.iter().any(is_known) {
            values.push(Candidate {
                row,
                target,
                is_member,
                is_blocked: false,
            });
        }
        Ok(())
    }
}

impl Candidate {
    fn has(&self, flag: RefFlags) -> bool {
        RefFlags::from_bits_truncate(self.row.flags).contains(flag)
    }
}

/// Returns the newest value of the release that is not blocked. If that is a failed build, prefers
/// an older successful one.
fn best(newest_first: &[Candidate]) -> Option<&Candidate> {
    let allowed = || {
        newest_first
            .iter()
            .filter(|candidate| !candidate.is_blocked)
    };
    let newest = allowed().find(|candidate| candidate.is_member)?;
    if !newest.has(RefFlags::FAILED) {
        return Some(newest);
    }
    let successes = || {
        allowed().filter(|candidate| {
            candidate.has(RefFlags::INSPECTED) && !candidate.has(RefFlags::FAILED)
        })
    };
    // An earlier value of a weak key was built from other dependencies.
    let replaced = || successes().find(|candidate| !candidate.has(RefFlags::WEAK));
    successes()
        .find(|candidate| candidate.is_member)
        .or_else(replaced)
        .or(Some(newest))
}

fn names_text(names: &BTreeSet<String>) -> String {
    let listed = names
        .iter()
        .take(MAX_LISTED_NAMES)
        .map(|name| printable(name));
    let listed = listed.collect::<Vec<_>>().join(", ");
    match names.len() {
        0 => "There are no named pins".to_owned(),
        1..=MAX_LISTED_NAMES => format!("There are these pins: {listed}"),
        all => format!("There are {all} pins, among them: {listed}"),
    }
}
