//! Error messages for hand-written TOML.

/// Returns a hint to append to the parser's message if the offending line contains a character that
/// is invisible or looks like ASCII. Otherwise returns an empty string.
#[must_use]
pub fn hidden_cause(error: &toml::de::Error, text: &str) -> String {
    let at = error.span().map_or(0, |span| span.start);
    let start = text.get(..at).and_then(|before| before.rfind('\n'));
    let line = text[start.map_or(0, |end| end + 1)..].lines().next();
    let line = line.filter(|line| line.parse::<toml::Table>().is_err());
    let cause = line.and_then(|line| line.chars().find_map(look_alike));
    cause.map_or(String::new(), |cause| format!(" (the line has {cause})"))
}

/// Returns the parser's message with its source excerpt, followed by the hint from
/// [`hidden_cause`].
#[must_use]
pub fn toml_message(error: &toml::de::Error, text: &str) -> String {
    error.to_string().trim_end().to_owned() + &hidden_cause(error, text)
}

/// Returns advice if `c` is a character that web pages and word processors substitute for ASCII.
fn look_alike(c: char) -> Option<&'static str> {
    match c {
        '“' | '”' | '„' | '‘' | '’' => Some("typographic quotes: write \" instead"),
        '\u{200b}'..='\u{200d}' | '\u{feff}' => Some("an invisible character: type it again"),
        _ if c.is_whitespace() && !c.is_ascii() => Some("a no-break space: write a plain one"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_that_look_like_others_are_named() {
        for (line, cause) in [
            ("b = “x”", Some("typographic quotes")),
            ("b =\u{a0}'x'", Some("no-break space")),
            ("\u{200b}b = 'x'", Some("invisible character")),
            ("b = größe", None),
        ] {
            let text = format!("a = '“fine”'\n{line}\n");
            let error = text.parse::<toml::Table>().unwrap_err();
            let message = toml_message(&error, &text);
            assert_eq!(
                message.contains("the line has"),
                cause.is_some(),
                "{message}"
            );
            assert!(message.contains(cause.unwrap_or_default()), "{message}");
        }
    }
}
