//! Rounded sizes and durations, for status output and messages.

use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Formats a size with a binary unit, such as `1.5 KiB` or `5.0 GiB`.
#[must_use]
pub fn bytes_text(bytes: u64) -> String {
    match unit_of(bytes) {
        (1, unit) => format!("{bytes} {unit}"),
        (size, unit) => format!("{:.1} {unit}", bytes as f64 / size as f64),
    }
}

/// Formats a size and its limit, in a common unit if that is precise enough for both: `0.5 of 2.0
/// TiB`, `11.0 MiB of 2.0 GiB`.
#[must_use]
pub fn used_text(used: u64, limit: u64) -> String {
    let (size, unit) = unit_of(limit);
    if (1..size / 10).contains(&used) {
        return format!("{} of {}", bytes_text(used), bytes_text(limit));
    }
    let scaled = |bytes: u64| bytes as f64 / size as f64;
    format!("{:.1} of {:.1} {unit}", scaled(used), scaled(limit))
}

/// Returns the size and name of the largest unit that does not exceed `bytes`.
fn unit_of(bytes: u64) -> (u64, &'static str) {
    const UNITS: [(u64, &str); 5] = [
        (1 << 50, "PiB"),
        (1 << 40, "TiB"),
        (1 << 30, "GiB"),
        (1 << 20, "MiB"),
        (1 << 10, "KiB"),
    ];
    let fits = |(size, _): &(u64, &str)| bytes >= *size;
    UNITS.into_iter().find(fits).unwrap_or((1, "B"))
}

/// Formats a duration with at most two units: `40s`, `3m`, `2h 5m`, `3d 4h`.
#[must_use]
pub fn duration_text(seconds: u64) -> String {
    const UNITS: [(u64, &str, u64, &str); 3] = [
        (86_400, "d", 3_600, "h"),
        (3_600, "h", 60, "m"),
        (60, "m", 60, ""),
    ];
    for (unit, name, smaller, smaller_name) in UNITS {
        if seconds >= unit {
            let rest = seconds % unit / smaller;
            return match rest {
                0 => format!("{}{name}", seconds / unit),
                _ => format!("{}{name} {rest}{smaller_name}", seconds / unit),
            };
        }
    }
    format!("{seconds}s")
}

/// Formats a Unix time as an RFC 3339 timestamp.
#[must_use]
pub fn time_text(unix_second: u64) -> String {
    let time = i64::try_from(unix_second).map(OffsetDateTime::from_unix_timestamp);
    let text = time.ok().and_then(|time| time.ok()?.format(&Rfc3339).ok());
    text.unwrap_or_else(|| unix_second.to_string())
}

/// Formats names as an alphabetical list. A long list is cut off and ends with the number of
/// omitted names.
#[must_use]
pub fn names_text(mut names: Vec<String>) -> String {
    const LISTED: usize = 8;
    names.sort_unstable();
    match names.split_at_checked(LISTED) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
