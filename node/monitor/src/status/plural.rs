//! Counts with words in the singular or the plural.

use std::fmt::Display;

/// Formats a count with a noun whose plural adds "s", or replaces a final "y" with "ies".
pub fn count_text(count: impl Display, noun: &str) -> String {
    let plural = match noun.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None => format!("{noun}s"),
    };
    count_phrase(count, noun, &plural)
}

/// Formats a count with the phrase that agrees with it, such as "ref is" or "refs are".
pub fn count_phrase(count: impl Display, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    let phrase = if count == "1" { singular } else { plural };
    format!("{count} {phrase}")
}
