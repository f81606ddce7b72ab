//! Text from users, made safe for terminals, logs and metrics.

use std::{borrow::Cow, fmt::Write};

/// Escapes all characters in a value that could move the cursor, start a line or reorder the
/// surrounding text. Escapes have the form `\u001b`, which is also valid in JSON and TOML strings.
#[must_use]
pub fn printable(value: &str) -> Cow<'_, str> {
    escape(value, |_, _| false)
}

/// Like [`printable`], but preserves line endings and tabs, for multi-line output.
#[must_use]
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    escape(text, |c, rest| {
        matches!(c, '\n' | '\t') || rest.starts_with("\r\n")
    })
}

/// Escapes control characters unless `keep` returns `true`. `keep` receives the character and the
/// text that starts with it.
fn escape(text: &str, keep: impl Fn(char, &str) -> bool) -> Cow<'_, str> {
    let is_unsafe = |(at, c): (usize, char)| is_control(c) && !keep(c, &text[at..]);
    if !text.char_indices().any(is_unsafe) {
        return text.into();
    }
    let mut escaped = String::new();
    for (at, c) in text.char_indices() {
        if is_unsafe((at, c)) {
            write!(escaped, "\\u{:04x}", u32::from(c)).expect("a string takes any text")
        } else {
            escaped.push(c)
        }
    }
    escaped.into()
}

/// Returns `true` for control characters, line separators, and characters that change the text
/// direction.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Quotes one word for a POSIX shell or a `.bazelrc`, if it needs quotes.
#[must_use]
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:%@+,".contains(c);
    if text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_other_text_stays() {
        for (text, value, lines) in [
            ("größe 4.2 ✓ \\n", "größe 4.2 ✓ \\n", "größe 4.2 ✓ \\n"),
            ("\x1b[2J", "\\u001b[2J", "\\u001b[2J"),
            ("\u{9b}2J\x7f", "\\u009b2J\\u007f", "\\u009b2J\\u007f"),
            ("a\u{202e}b", "a\\u202eb", "a\\u202eb"),
            ("a\rb", "a\\u000db", "a\\u000db"),
            ("a\r\n\tb", "a\\u000d\\u000a\\u0009b", "a\r\n\tb"),
        ] {
            assert_eq!(printable(text), value);
            assert_eq!(printable_lines(text), lines);
        }
    }
}
