//! Times as people write and read them.

use std::time::{Duration, SystemTime};

use time::{
    Date, OffsetDateTime, format_description::well_known::Rfc3339, macros::format_description,
};

use super::duration;

/// The Unix second of a time, or of one so long ago.
pub(super) fn moment(text: &str) -> Result<u64, String> {
    match duration(text) {
        Ok(ago) => from_now(text, ago, OffsetDateTime::checked_sub),
        Err(_) => time(text, "one ago as 2d or 30m"),
    }
}

/// The Unix second of a time or day, or of one in so much time.
pub(super) fn end(text: &str) -> Result<u64, String> {
    match duration(text) {
        Ok(wait) => from_now(text, wait, OffsetDateTime::checked_add),
        Err(_) => time(text, "one to come as 90d or 12h"),
    }
}

fn from_now(
    text: &str,
    span: Duration,
    step: fn(OffsetDateTime, time::Duration) -> Option<OffsetDateTime>,
) -> Result<u64, String> {
    let span = time::Duration::try_from(span).ok();
    let then = span.and_then(|span| step(SystemTime::now().into(), span));
    unix(then.ok_or_else(|| format!("{text:?} is too far from now"))?)
}

fn time(text: &str, or: &str) -> Result<u64, String> {
    let day = Date::parse(text, format_description!("[year]-[month]-[day]"));
    let time = match day {
        Ok(day) => day.midnight().assume_utc(),
        Err(_) => OffsetDateTime::parse(text, &Rfc3339).map_err(|_| {
            format!("{text:?}: expected a time as 2026-11-02 or 2026-11-02T08:00:00Z, or {or}")
        })?,
    };
    unix(time)
}

fn unix(time: OffsetDateTime) -> Result<u64, String> {
    Ok(time.unix_timestamp().try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::time_text;

    #[test]
    fn times_are_read_as_people_write_them() {
        assert_eq!(moment("2026-11-02T08:00:00Z"), Ok(1_793_606_400));
        assert_eq!(moment("2026-11-02T10:00:00+02:00"), Ok(1_793_606_400));
        assert_eq!(end("2026-11-02"), Ok(1_793_577_600));
        assert_eq!(time_text(1_793_606_400), "2026-11-02T08:00:00Z");
        let now = crate::clock::unix_now();
        let ago = moment("2d").unwrap();
        assert!((now - 172_801..=now - 172_799).contains(&ago), "{ago}");
        let to_come = end("2d").unwrap();
        assert!(
            (now + 172_799..=now + 172_801).contains(&to_come),
            "{to_come}"
        );
        assert!(moment("yesterday").is_err());
    }

    #[test]
    fn a_time_beyond_the_calendar_is_refused() {
        for text in ["9999999d", "18446744073709551615s"] {
            assert!(end(text).is_err() && moment(text).is_err(), "{text}");
        }
    }
}
