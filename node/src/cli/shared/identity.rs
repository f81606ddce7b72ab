//! Parses identity patterns on the command line, and gives hints when they match nothing.

use weir_core::types::printable::printable;

use super::terminal::note;

/// The identities and patterns that do not start with a kind such as `token:`.
const WITHOUT_KIND: [&str; 4] = ["anyone", "anonymous", "operator", "cluster"];

/// Validates an identity pattern. Rejects a second wildcard, and an empty pattern, which a node
/// would treat as matching everyone.
pub(crate) fn parse(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.matches('*').count() > 1 {
        Err("expected an identity such as token:ci or certificate:ci, with at most one *")
    } else {
        Ok(text.to_owned())
    }
}

/// Returns the likely mistake in a pattern that matched nothing.
pub(crate) fn hint(by: &str) -> Option<String> {
    if by.matches('*').count() > 1 {
        return Some("only the first * of an identity is a wildcard".into());
    }
    let has_kind = by.contains(':') || by.starts_with('*') || WITHOUT_KIND.contains(&by);
    (!has_kind && !by.is_empty()).then(|| {
        format!("an identity starts with its kind: --by token:{by} or --by certificate:{by}")
    })
}

/// Prints that a selection matched nothing, with a hint about the pattern `by`. `by` is empty if
/// the selection named no identity.
pub(crate) fn note_no_match(message: &str, by: &str) {
    note(message);
    if let Some(hint) = hint(by) {
        note(&format!("hint: {}", printable(&hint)));
    }
}

/// Formats an identity with the job, runner or name behind it. `--by` accepts each of them.
pub(crate) fn with_details(identity: &str, details: &[String]) -> String {
    match details {
        [] => identity.into(),
        _ => format!("{identity} ({})", details.join(", ")),
    }
}
