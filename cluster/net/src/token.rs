//! Normalization of bearer tokens that users save or paste. Errors never quote a token.

use anyhow::ensure;

/// Strips whitespace and a `Bearer` prefix from a copied token, and validates the result.
pub fn clean_token(text: &str) -> anyhow::Result<String> {
    let text = text.trim();
    let token = match text.split_once(' ') {
        Some((word, rest)) if word.eq_ignore_ascii_case("bearer") => rest.trim_start(),
        _ => text,
    };
    ensure!(!token.is_empty(), "the token is empty");
    ensure!(
        !token.contains('\n'),
        "the token has several lines; expected the token alone"
    );
    ensure!(
        !token.starts_with(['"', '\'']),
        "the token is in quotes; remove them"
    );
    ensure!(
        token.bytes().all(|byte| matches!(byte, b' '..=b'~')),
        "the token has invalid characters"
    );
    Ok(token.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_people_copy_it() {
        for text in ["s3cret", " s3cret\r\n", "Bearer s3cret", "bearer  s3cret\n"] {
            assert_eq!(clean_token(text).unwrap(), "s3cret", "{text:?}");
        }
        for (text, cause) in [
            ("\n", "empty"),
            ("\"s3cret\"", "in quotes"),
            ("Bearer 's3cret'", "in quotes"),
            ("\u{200b}s3cret", "characters"),
            ("s3cret\nmore", "several lines"),
            ("\x1b[1ms3cret", "characters"),
        ] {
            let error = clean_token(text).unwrap_err().to_string();
            assert!(
                error.contains(cause) && !error.contains("s3cret"),
                "{error}"
            );
        }
    }
}
