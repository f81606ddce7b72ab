//! The names of backups, which sort by age, and the choice of those to keep.

use std::collections::BTreeSet;

use time::{
    OffsetDateTime, PrimitiveDateTime, format_description::BorrowedFormatItem,
    macros::format_description,
};

pub(super) const DIRECTORY: &str = "backups";

const SUFFIX: &str = ".json.zst";

const TIME: &[BorrowedFormatItem] =
    format_description!("[year][month][day]T[hour][minute][second]Z");

/// Newest backups that stay, however close together they are.
const NEWEST: usize = 3;

const HOUR: u64 = 3_600;
const DAY: u64 = 24 * HOUR;

/// Such as `backups/20261102T080000Z-00000000000000000042.json.zst`.
pub(super) fn name(taken_at: u64, round: u64) -> anyhow::Result<String> {
    let time = OffsetDateTime::from_unix_timestamp(taken_at.try_into()?)?.format(TIME)?;
    Ok(format!("{DIRECTORY}/{time}-{round:020}{SUFFIX}"))
}

/// The Unix second in a name; none if it is not that of a backup.
pub(super) fn taken_at(name: &str) -> Option<u64> {
    let file = name.strip_prefix(DIRECTORY)?.strip_prefix('/')?;
    let (time, round) = file.strip_suffix(SUFFIX)?.split_once('-')?;
    round.parse::<u64>().ok()?;
    let time = PrimitiveDateTime::parse(time, TIME).ok()?;
    time.assume_utc().unix_timestamp().try_into().ok()
}

/// Splits a URL into that of the archive and the name of a backup, if it ends in one.
pub(crate) fn split_url(url: &str) -> (&str, Option<&str>) {
    match url.rfind(&format!("/{DIRECTORY}/")) {
        Some(at) if url.ends_with(SUFFIX) => (&url[..at], Some(&url[at + 1..])),
        _ => (url, None),
    }
}

/// The backups to delete: all but the [`NEWEST`], the last of each hour for a day before them, and
/// the last of each earlier day. Of those from before `oldest`, only the very newest may stay.
pub(super) fn surplus(newest_first: Vec<String>, oldest: u64) -> Vec<String> {
    let (mut surplus, mut periods, mut newest) = (Vec::new(), BTreeSet::new(), None);
    for (index, name) in newest_first.into_iter().enumerate() {
        let Some(at) = taken_at(&name) else { continue };
        let age = newest.get_or_insert(at).saturating_sub(at);
        let period = if age < DAY { HOUR } else { DAY };
        let is_last_of_period = periods.insert((period, at / period));
        let is_wanted = at >= oldest && (index < NEWEST || is_last_of_period);
        if index > 0 && !is_wanted {
            surplus.push(name);
        }
    }
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_week_of_frequent_backups_thins_out_to_hours_and_days() {
        let (end, mut kept) = (10 * DAY + 12 * HOUR + 1_800, Vec::new());
        for now in (0..=end).step_by(600) {
            kept.insert(0, name(now, 1).unwrap());
            let surplus = surplus(kept.clone(), now.saturating_sub(7 * DAY));
            kept.retain(|name| !surplus.contains(name));
        }
        let ages = kept.iter().map(|name| end - taken_at(name).unwrap());
        let ages: Vec<_> = ages.collect();
        assert_eq!(ages[..5], [0, 600, 1_200, 2_400, 2_400 + HOUR]);
        assert_eq!(ages.iter().filter(|age| **age < DAY).count(), 3 + 24);
        assert_eq!(ages.iter().filter(|age| **age >= DAY).count(), 7);
        assert_eq!(surplus(kept.clone(), u64::MAX), kept[1..]);
    }

    #[test]
    fn a_url_may_name_a_backup() {
        let name = name(1_793_606_400, 42).unwrap();
        assert!(name.starts_with("backups/20261102T080000Z-"), "{name}");
        for archive in ["s3://backups", "s3://backups/weir", "s3://a/backups/b"] {
            assert_eq!(split_url(archive), (archive, None));
            let url = format!("{archive}/{name}");
            assert_eq!(split_url(&url), (archive, Some(&*name)));
        }
    }
}
