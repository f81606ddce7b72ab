//! Parsing of human-written sizes and durations with units, and formatting that can be parsed back.

pub mod deserialize;
pub mod display;

use std::time::Duration;

const BYTE_UNITS: [(&str, u64); 5] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
];

const SIZE: &str = "a size such as \"100GiB\", \"500 GB\" or \"1.5TiB\"";
const DURATION: &str = "a duration such as 90s, 30min, 1h30m, 30 days, 2w, 6mo or 1y";

/// Error from parsing a size or duration, with the cause and an example of a valid value.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{text:?}: {cause}; expected {expected}")]
pub struct ValueError {
    text: String,
    cause: &'static str,
    expected: &'static str,
}

/// Parses a size. `GB` and `G` are powers of 1000, `GiB` and `Gi` powers of 1024, and a number
/// alone is bytes.
pub fn parse_bytes(text: &str) -> Result<u64, ValueError> {
    let reject = |cause| ValueError {
        text: text.into(),
        cause,
        expected: SIZE,
    };
    let size = with_plain_spaces(text);
    check_number(&size).map_err(reject)?;
    let unit = size.trim_start_matches(|c: char| !c.is_alphabetic());
    if is_bits(unit) {
        return Err(reject("this unit means bits; write B for bytes"));
    }
    if unit.is_empty() && size.contains('.') {
        return Err(reject("the unit is missing"));
    }
    let spelled_out = size.strip_suffix("bytes").or(size.strip_suffix("byte"));
    parse_size::parse_size(spelled_out.unwrap_or(&size)).map_err(|error| match error {
        parse_size::Error::PosOverflow => reject("it is too large"),
        _ => reject("the unit is unknown"),
    })
}

/// Parses bytes per second: a size, with or without `/s`.
pub fn parse_rate(text: &str) -> Result<u64, ValueError> {
    let text = text.trim_end();
    parse_bytes(text.strip_suffix("/s").unwrap_or(text))
}

/// Returns `true` for bit units such as `Gb`, `Mbit` and `Mbps`. All-lower-case `gb` is taken to
/// mean bytes.
fn is_bits(unit: &str) -> bool {
    let is_mixed_case = unit.starts_with(|c: char| c.is_ascii_uppercase()) && unit.ends_with('b');
    is_mixed_case || unit.contains("bit") || unit.ends_with("bps")
}

/// Formats a size in the largest unit that divides it.
#[must_use]
pub fn exact_bytes(bytes: u64) -> String {
    let fits = |(_, unit): &&(&str, u64)| bytes.is_multiple_of(*unit);
    match BYTE_UNITS.iter().find(fits) {
        Some((name, unit)) => format!("{}{name}", bytes / unit),
        None => format!("{bytes}B"),
    }
}

/// Parses a duration. `m` is minutes, a month (`mo`) has 30.44 days and a year 365.25.
pub fn parse_duration(text: &str) -> Result<Duration, ValueError> {
    let reject = |cause| ValueError {
        text: text.into(),
        cause,
        expected: DURATION,
    };
    let typed = with_plain_spaces(text);
    check_number(&typed).map_err(reject)?;
    let mut spelled = String::new();
    for (number, unit) in terms(&typed) {
        if unit == "M" {
            return Err(reject("M could be minutes (min) or months (mo)"));
        }
        spelled += number;
        spelled += match unit.to_lowercase().as_str() {
            "mo" | "mos" => "months",
            "millisecond" | "milliseconds" => "ms",
            other => other,
        };
    }
    humantime::parse_duration(&spelled).map_err(|error| match error {
        humantime::DurationError::UnknownUnit { unit, .. } if unit.is_empty() => {
            reject("the unit is missing")
        }
        humantime::DurationError::NumberOverflow => reject("it is too large, or too precise"),
        _ => reject("the unit is unknown"),
    })
}

/// Parses a duration; returns whole milliseconds.
pub fn parse_duration_ms(text: &str) -> Result<u64, ValueError> {
    let milliseconds = parse_duration(text)?.as_millis();
    milliseconds.try_into().map_err(|_| too_long(text))
}

/// Parses a duration; returns whole seconds.
pub fn parse_seconds(text: &str) -> Result<u32, ValueError> {
    let seconds = parse_duration(text)?.as_secs();
    seconds.try_into().map_err(|_| too_long(text))
}

fn too_long(text: &str) -> ValueError {
    ValueError {
        text: text.into(),
        cause: "it is too large",
        expected: DURATION,
    }
}

/// Formats seconds in the largest unit that divides them.
#[must_use]
pub fn duration_text(seconds: u32) -> String {
    for (unit, name) in [(86_400, "d"), (3_600, "h"), (60, "m")] {
        if seconds > 0 && seconds.is_multiple_of(unit) {
            return format!("{}{name}", seconds / unit);
        }
    }
    format!("{seconds}s")
}

/// Trims a value and converts all whitespace to plain spaces, such as the no-break spaces in text
/// copied from a web page.
fn with_plain_spaces(text: &str) -> String {
    text.trim().replace(char::is_whitespace, " ")
}

/// Rejects numbers that the underlying parsers would misread or report with a confusing error.
fn check_number(text: &str) -> Result<(), &'static str> {
    let is_digit = |c: char| c.is_ascii_digit();
    let words: Vec<_> = text.split_whitespace().collect();
    let is_split = |pair: &[&str]| pair[0].ends_with(is_digit) && pair[1].starts_with(is_digit);
    match text {
        "" => Err("it is empty"),
        _ if text.starts_with('-') => Err("it is negative"),
        _ if !text.starts_with(is_digit) => Err("it does not start with a number"),
        _ if text.contains(',') => Err("a comma is ambiguous; write a point for fractions"),
        _ if words.windows(2).any(is_split) => Err("there is a space inside a number"),
        _ => Ok(()),
    }
}

/// Splits a duration such as `1h 30m` into pairs of a number (including any spaces) and its unit.
fn terms(mut text: &str) -> Vec<(&str, &str)> {
    let mut terms = Vec::new();
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
        let end = rest.find(|c: char| !c.is_alphabetic());
        let (unit, rest) = rest.split_at(end.unwrap_or(rest.len()));
        terms.push((number, unit));
        text = rest;
    }
    terms
}

#[cfg(test)]
mod tests;
