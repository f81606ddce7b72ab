//! Dates and times as people write them. A time without a zone is UTC.

use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use weir_core::{clock::system_now, types::units::parse_duration};

use crate::cli::NodeArgs;

const EXPECTED: &str = "expected a date such as 2026-11-02, a time such as \"2026-11-02 08:00\" \
                        (UTC) or 2026-11-02T08:00:00+01:00, or a duration such as 30d";

/// A time in the past, to compare with times that the cluster has recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Moment {
    /// An absolute time in Unix seconds.
    At(u64),
    /// Seconds before the current cluster time. This machine's clock is not used, because it may be
    /// wrong.
    Ago(u64),
}

impl Moment {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let second = moment(text)?;
        let span = text.trim_end().strip_suffix("ago").unwrap_or(text);
        Ok(match parse_duration(span) {
            Ok(span) if !is_calendar_time(text.trim()) => Self::Ago(span.as_secs()),
            _ => Self::At(second),
        })
    }

    /// Converts an optional moment to Unix seconds. Queries the node for the cluster time if the
    /// moment is relative.
    pub(crate) async fn resolve(
        moment: Option<Self>,
        node: &NodeArgs,
    ) -> anyhow::Result<Option<u64>> {
        Ok(match moment {
            None => None,
            Some(Self::At(second)) => Some(second),
            Some(Self::Ago(seconds)) => {
                let now = node.cluster_time().await?;
                Some(now.saturating_sub(seconds))
            }
        })
    }
}

/// Parses a date, a time, or a duration before now, into Unix seconds.
fn moment(text: &str) -> Result<u64, String> {
    let span = text.trim_end().strip_suffix("ago").unwrap_or(text);
    parse(text, span, OffsetDateTime::checked_sub)
}

/// Parses a date, a time, or a duration after now, into Unix seconds. A date means the start of
/// that day.
pub(crate) fn end(text: &str) -> Result<u64, String> {
    let span = text.trim_start().strip_prefix("in ").unwrap_or(text);
    parse(text, span, OffsetDateTime::checked_add)
}

fn parse(
    text: &str,
    span: &str,
    step: fn(OffsetDateTime, time::Duration) -> Option<OffsetDateTime>,
) -> Result<u64, String> {
    let time = if is_calendar_time(text.trim()) {
        calendar_time(text.trim()).map_err(|cause| format!("{text:?}: {cause}; {EXPECTED}"))?
    } else {
        let span = parse_duration(span);
        let span = span.map_err(|error| format!("{error}, or a date such as 2026-11-02"))?;
        let span = time::Duration::try_from(span).ok();
        let then = span.and_then(|span| step(system_now().into(), span));
        then.ok_or_else(|| format!("{text:?} is too far from now"))?
    };
    Ok(time.unix_timestamp().try_into().unwrap_or(0))
}

/// Returns `true` if a text starts like a date, with its parts in any order.
fn is_calendar_time(text: &str) -> bool {
    let first = text.split([' ', 'T', 't']).next().unwrap_or_default();
    let parts: Vec<_> = first.split(['-', '/', '.']).collect();
    parts.len() == 3 && parts.iter().all(|part| part.parse::<u16>().is_ok())
}

/// Parses a date or time as RFC 3339, after filling in the parts that people omit.
fn calendar_time(text: &str) -> Result<OffsetDateTime, String> {
    let (date, rest) = text.split_once([' ', 'T', 't']).unwrap_or((text, ""));
    let parts: Vec<_> = date.split(['-', '/', '.']).collect();
    let [year, month, day] = parts[..] else {
        return Err("this is not a date".into());
    };
    if year.len() != 4 {
        return Err("the order of day and month is ambiguous; write the year first".into());
    }
    let rest = rest.trim_start();
    let zone_at = rest.find(|c: char| !c.is_ascii_digit() && !":.".contains(c));
    let (clock, zone) = rest.split_at(zone_at.unwrap_or(rest.len()));
    let mut clock = clock.split(':').filter(|part| !part.is_empty());
    let [hour, minute, second] = [(); 3].map(|()| clock.next().unwrap_or("0"));
    let zone = offset(zone.trim())?;
    let full = format!("{year}-{month:0>2}-{day:0>2}T{hour:0>2}:{minute:0>2}:{second:0>2}{zone}");
    OffsetDateTime::parse(&full, &Rfc3339).map_err(|error| error.to_string())
}

fn offset(zone: &str) -> Result<String, String> {
    let is_numeric = zone.is_ascii() && zone.starts_with(['+', '-']);
    match (zone.to_uppercase().as_str(), zone.len()) {
        ("" | "Z" | "UTC" | "GMT", _) => Ok("Z".into()),
        (_, 3) if is_numeric => Ok(format!("{zone}:00")),
        (_, 5) if is_numeric => Ok(format!("{}:{}", &zone[..3], &zone[3..])),
        _ if is_numeric => Ok(zone.into()),
        _ => Err(format!("{zone:?} is not UTC or an offset such as +01:00")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EIGHT: u64 = 1_793_606_400;

    #[test]
    fn times_are_read_as_people_write_them() {
        for (text, second) in [
            ("2026-11-02T08:00:00Z", EIGHT),
            ("2026-11-02t08:00:00.250z", EIGHT),
            ("2026-11-02T10:00:00+02:00", EIGHT),
            ("2026-11-02 10:00:00 +0200", EIGHT),
            ("2026-11-02 03:00-05", EIGHT),
            ("2026-11-02T08:00", EIGHT),
            ("2026-11-02T08:00:00", EIGHT),
            ("2026-11-02 8:00 UTC", EIGHT),
            (" 2026/11/2 08:00 ", EIGHT),
            ("2026-11-02", EIGHT - 8 * 3_600),
        ] {
            assert_eq!(moment(text), Ok(second), "{text}");
            assert_eq!(end(text), Ok(second), "{text}");
        }
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..Default::default()
        })]

        #[test]
        fn printed_times_are_read_back(second in 0..253_402_300_800u64) {
            assert_eq!(end(&weir_core::types::units::display::time_text(second)), Ok(second));
        }
    }

    #[test]
    fn a_duration_counts_from_now() {
        let before = weir_core::clock::unix_now();
        let past = ["2d", "2 days ago", "48h"].map(|text| moment(text).unwrap() + 172_800);
        let future = ["2d", "in 2 days", "1.5d 12h"].map(|text| end(text).unwrap() - 172_800);
        let now = before..=weir_core::clock::unix_now();
        assert!(past.iter().chain(&future).all(|time| now.contains(time)));
    }

    #[test]
    fn a_wrong_time_is_rejected_with_its_cause() {
        for (text, cause) in [
            ("02/11/2026", "write the year first"),
            ("2.11.26", "write the year first"),
            ("2026-02-30", "day"),
            ("2026-11-02 25:00", "hour"),
            ("2026-11-02 08:00 CET", "offset such as +01:00"),
            ("2026-11-02 8:00 pm", "offset such as +01:00"),
            ("yesterday", "or a date such as 2026-11-02"),
            ("6M", "months (mo)"),
            ("9999999d", "too far"),
            ("18446744073709551615s", "too far"),
        ] {
            for error in [end(text), moment(text)].map(Result::unwrap_err) {
                assert!(error.contains(cause), "{error}");
            }
        }
    }
}
