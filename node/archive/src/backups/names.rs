//! Names of backups, their order, and the choice of backups to retain. Performs no I/O.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use time::{
    OffsetDateTime, PrimitiveDateTime, format_description::BorrowedFormatItem,
    macros::format_description,
};
use weir_metadata::archive::{BackupId, signing::MAX_BACKUP_NAME_BYTES};

pub(crate) const DIRECTORY: &str = "backups";

const SUFFIX: &str = ".json.zst";

/// Suffix in the name of a backup for which [`Backup::drops`] is set.
const DROPS: &str = "drops";

/// The part of an increment's name that precedes [`Backup::base`].
const BASE: &str = "-on";

const TIME: &[BorrowedFormatItem] =
    format_description!("[year][month][day]T[hour][minute][second]Z");

/// Number of the newest backups that are retained however close together they were taken.
const NEWEST_RETAINED: usize = 3;

const HOUR: u64 = 3_600;
const DAY: u64 = 24 * HOUR;

/// A backup in the bucket, as described by its name. Later backups compare as greater.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Backup {
    pub id: BackupId,
    /// Object name, relative to the archive's prefix.
    pub name: String,
    /// Unix time in seconds at which the backup was taken.
    pub(crate) taken_at: u64,
    /// `true` if the previous backup may have an archived ref, or a pin of such a ref, that is
    /// missing from this one.
    drops: bool,
    /// The sequence number of the backup that this one builds on, if it is an increment.
    pub(crate) base: Option<u64>,
}

impl Backup {
    /// Creates a backup with a name such as
    /// `backups/000000000042-20261102T080000Z-5f0c3a9e12b47d68.json.zst`.
    pub(crate) fn new(id: BackupId, taken_at: u64, drops: bool) -> anyhow::Result<Self> {
        let BackupId { sequence, token } = id;
        let time = time_text(taken_at)?;
        let end = if drops {
            format!("-{DROPS}")
        } else {
            String::new()
        };
        let name = format!("{DIRECTORY}/{sequence:012}-{time}-{token:016x}{end}{SUFFIX}");
        Ok(Self {
            id,
            name,
            taken_at,
            drops,
            base: None,
        })
    }

    /// Makes this an increment on the backup with the sequence number `base`, if that is given.
    pub(crate) fn on(mut self, base: Option<u64>) -> Self {
        if let Some(base) = base {
            self.name
                .insert_str(self.name.len() - SUFFIX.len(), &format!("{BASE}{base}"));
        }
        Self { base, ..self }
    }

    /// Describes a backup of release 1.0, whose name has no sequence number. Such backups sort by
    /// time, then by log index.
    fn unnumbered(taken_at: u64, index: u64) -> anyhow::Result<Self> {
        let name = format!("{DIRECTORY}/{}-{index:020}{SUFFIX}", time_text(taken_at)?);
        Ok(Self {
            id: BackupId::default(),
            name,
            taken_at,
            drops: true,
            base: None,
        })
    }

    /// Parses an object name. Returns `None` if it is not the name of a backup.
    pub fn parse(name: &str) -> Option<Self> {
        if name.len() > MAX_BACKUP_NAME_BYTES {
            return None;
        }
        let file = name.strip_prefix(DIRECTORY)?.strip_prefix('/')?;
        let stem = file.strip_suffix(SUFFIX)?;
        let (stem, base) = match stem.split_once(BASE) {
            Some((stem, base)) => (stem, Some(base.parse().ok()?)),
            None => (stem, None),
        };
        let parts: Vec<_> = stem.split('-').collect();
        let second = |text| {
            let time = PrimitiveDateTime::parse(text, TIME).ok()?;
            u64::try_from(time.assume_utc().unix_timestamp()).ok()
        };
        let backup = match parts[..] {
            [time, index] => Self::unnumbered(second(time)?, index.parse().ok()?),
            [sequence, time, token] | [sequence, time, token, DROPS] => {
                let id = BackupId {
                    sequence: sequence.parse().ok()?,
                    token: u64::from_str_radix(token, 16).ok()?,
                };
                Self::new(id, second(time)?, parts.len() > 3)
            }
            _ => return None,
        };
        let name = name.to_owned();
        Some(Self {
            name,
            base,
            ..backup.ok()?
        })
    }
}

fn time_text(second: u64) -> anyhow::Result<String> {
    Ok(OffsetDateTime::from_unix_timestamp(second.try_into()?)?.format(TIME)?)
}

/// Splits a URL into that of the archive and the name of a backup, if it ends in one.
pub fn split_url(url: &str) -> (&str, Option<&str>) {
    match url.rfind(&format!("/{DIRECTORY}/")) {
        Some(at) if url.ends_with(SUFFIX) => (&url[..at], Some(&url[at + 1..])),
        _ => (url, None),
    }
}

/// Returns the backups that are the last to contain some archived ref that was removed at or after
/// the Unix time `oldest`.
pub(crate) fn last_of_refs(newest_first: &[Backup], oldest: u64) -> impl Iterator<Item = &Backup> {
    let pairs = newest_first.windows(2);
    pairs
        .filter(move |backups| backups[0].drops && backups[0].taken_at >= oldest)
        .map(|backups| &backups[1])
}

/// Returns the `chosen` backups and all that they build on, newest first. The place of a missing
/// base is taken by the next older backup, as in a restore.
pub(crate) fn with_bases<'a>(
    newest_first: &'a [Backup],
    chosen: &BTreeSet<&Backup>,
) -> Vec<&'a Backup> {
    let mut needed = Vec::new();
    let mut bases = BTreeSet::new();
    // Two copies of a cluster may have written backups with the same sequence number.
    for twins in newest_first.chunk_by(|one, other| one.id.sequence == other.id.sequence) {
        let is_base = !bases.split_off(&twins[0].id.sequence).is_empty();
        for backup in twins
            .iter()
            .filter(|backup| is_base || chosen.contains(backup))
        {
            bases.extend(backup.base);
            needed.push(backup);
        }
    }
    needed
}

/// Returns the backups to delete, newest first, so that an increment is deleted before its base.
///
/// The newest backup is always retained, and so are the [`last_of_refs`] and their successors,
/// whose names mark them as such. Of the other backups since `oldest`, these are retained: the
/// [`NEWEST_RETAINED`], the last of each hour during the day before the newest, and the last of
/// each earlier day. The bases of retained backups are retained too.
pub(super) fn surplus(newest_first: &[Backup], oldest: u64) -> Vec<&Backup> {
    let mut needed: BTreeSet<_> = last_of_refs(newest_first, oldest).collect();
    let mut periods = BTreeSet::new();
    for (index, backup) in newest_first.iter().enumerate() {
        let at = backup.taken_at;
        let age = newest_first[0].taken_at.saturating_sub(at);
        let period = if age < DAY { HOUR } else { DAY };
        let is_last_of_period = periods.insert((period, at / period));
        let is_wanted =
            at >= oldest && (index < NEWEST_RETAINED || is_last_of_period || backup.drops);
        if index == 0 || is_wanted {
            needed.insert(backup);
        }
    }
    needed.extend(with_bases(newest_first, &needed));
    newest_first
        .iter()
        .filter(|backup| !needed.contains(backup))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(sequence: u64, taken_at: u64, drops: bool) -> Backup {
        Backup::new(BackupId { sequence, token: 7 }, taken_at, drops).unwrap()
    }

    fn prune(retained: &mut Vec<Backup>, oldest: u64) {
        let surplus: Vec<_> = surplus(retained, oldest).into_iter().cloned().collect();
        retained.retain(|backup| !surplus.contains(backup));
    }

    #[test]
    fn a_week_of_frequent_backups_thins_out_to_hours_and_days() {
        let end = 10 * DAY + 12 * HOUR + 1_800;
        let mut retained = Vec::new();
        for now in (0..=end).step_by(600) {
            retained.insert(0, backup(now + 1, now, false));
            prune(&mut retained, now.saturating_sub(7 * DAY));
        }
        let ages: Vec<_> = retained
            .iter()
            .map(|backup| end - backup.taken_at)
            .collect();
        assert_eq!(ages[..5], [0, 600, 1_200, 2_400, 2_400 + HOUR]);
        assert_eq!(ages.iter().filter(|age| **age < DAY).count(), 3 + 24);
        assert_eq!(ages.iter().filter(|age| **age >= DAY).count(), 7);
        prune(&mut retained, u64::MAX);
        assert_eq!(retained, [backup(end + 1, end, false)]);
    }

    #[test]
    fn the_last_backup_of_a_ref_stays_for_the_grace_period_after_the_ref_has_left() {
        let last = backup(1, 0, false);
        let left_at = 30 * DAY;
        let mut retained = vec![backup(2, left_at, true), last.clone()];
        for minute in 1..=7 * 24 * 60 {
            let now = left_at + 60 * minute;
            retained.insert(0, backup(2 + minute, now, false));
            prune(&mut retained, now - 7 * DAY);
            assert!(retained.contains(&last), "after {minute} minutes");
        }
        prune(&mut retained, left_at + 1);
        assert!(!retained.contains(&last));
    }

    #[test]
    fn backups_sort_by_sequence_number_whatever_the_clock_showed() {
        let unnumbered = |at, index| Backup::unnumbered(at, index).unwrap();
        let order = [
            unnumbered(800, 50),
            unnumbered(900, 9),
            unnumbered(900, 10),
            backup(1, 700, true),
            backup(2, 100, false),
            backup(3, 100, true).on(Some(2)),
        ];
        assert!(order.is_sorted());
        for backup in order {
            assert_eq!(Backup::parse(&backup.name), Some(backup));
        }
        assert_eq!(Backup::parse("backups/notes.json.zst"), None);
    }

    #[test]
    fn a_url_may_name_a_backup() {
        let name = backup(42, 1_793_606_400, false).name;
        assert!(
            name.starts_with("backups/000000000042-20261102T080000Z-"),
            "{name}"
        );
        for archive in ["s3://backups", "s3://backups/weir", "s3://a/backups/b"] {
            assert_eq!(split_url(archive), (archive, None));
            let url = format!("{archive}/{name}");
            assert_eq!(split_url(&url), (archive, Some(&*name)));
        }
    }
}
