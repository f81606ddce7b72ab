//! Compares configurations line by line, and hides their secrets.
//!
//! Rule documents are compared after parsing. A textual diff would copy comments into the history,
//! and could not tell which lines belong to a key or to the hash of a token.

use std::{collections::HashSet, fmt::Display};

use serde::Serialize;
use toml::{Table, Value};

use crate::client_tokens::ClientToken;

/// The fields that hold token hashes, keys or certificates.
const HIDDEN_FIELDS: [&str; 4] = ["sha256", "keys", "keys_ca", "ca"];
const HIDDEN: &str = "(hidden)";

/// One option, or one entry of a rule document.
pub(super) struct Line {
    /// The text used for comparison. It includes secrets, so that a replaced token counts as a
    /// change.
    compared: String,
    shown: String,
}

impl Line {
    pub(super) fn new(name: &str, value: impl Display) -> Self {
        let compared = format!("{name} = {value}");
        let shown = without_credentials(&compared);
        Self { compared, shown }
    }

    pub(super) fn of_token(name: &str, token: &ClientToken) -> Self {
        let shown = format!("token {name:?} = {}", token.summary());
        Self {
            compared: format!("{shown} {}", token.sha256),
            shown,
        }
    }

    fn of_value(name: &str, label: &str, mut value: Value) -> Self {
        let compared = format!("{name} = {value}");
        hide_secrets(name, &mut value);
        let shown = format!("{label} = {value}");
        Self { compared, shown }
    }
}

/// Returns the lines that `other` does not have, or has in a different order.
pub(super) fn changed_lines(lines: &[Line], other: &[Line]) -> String {
    let [ours, theirs] =
        [lines, other].map(|it| HashSet::<_>::from_iter(it.iter().map(|line| &line.compared)));
    let mut common = other
        .iter()
        .map(|line| &line.compared)
        .filter(|it| ours.contains(it));
    let changed = lines
        .iter()
        .filter(|line| !theirs.contains(&line.compared) || common.next() != Some(&line.compared));
    Vec::from_iter(changed.map(|line| &*line.shown)).join("\n")
}

/// Returns a line for each entry of a TOML document.
pub(super) fn rules(text: &str) -> Vec<Line> {
    lines(text.parse().ok())
}

/// Returns a line for each field of a struct.
pub(super) fn fields(options: &impl Serialize) -> Vec<Line> {
    lines(Table::try_from(options).ok())
}

fn lines(table: Option<Table>) -> Vec<Line> {
    let Some(table) = table else {
        return vec![Line::new("content", "(unreadable)")];
    };
    let mut lines = Vec::new();
    for (name, value) in table {
        match value {
            Value::Array(entries) => {
                for (number, entry) in (1..).zip(entries) {
                    lines.push(Line::of_value(&name, &format!("{name} {number}"), entry));
                }
            }
            value => lines.push(Line::of_value(&name, &name, value)),
        }
    }
    lines
}

fn hide_secrets(name: &str, value: &mut Value) {
    match value {
        _ if HIDDEN_FIELDS.contains(&name) => *value = HIDDEN.into(),
        // Serde also accepts an entry as a list of its values, which have no names to go by.
        Value::Array(_) if ["token", "jwt"].contains(&name) => *value = HIDDEN.into(),
        Value::Array(values) => values.iter_mut().for_each(|it| hide_secrets(name, it)),
        Value::Table(table) => table
            .iter_mut()
            .for_each(|(name, it)| hide_secrets(name, it)),
        Value::String(text) => *text = without_credentials(text),
        _ => {}
    }
}

/// Hides the user information and the query of a URL.
fn without_credentials(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else {
        return text.into();
    };
    let mut rest = rest.to_owned();
    if let Some(at) = rest.split('/').next().and_then(|host| host.rfind('@')) {
        rest.replace_range(..at, HIDDEN);
    }
    if let Some(at) = rest.find('?') {
        rest.replace_range(at + 1.., HIDDEN);
    }
    format!("{scheme}://{rest}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn added(old: &str, new: &str) -> String {
        changed_lines(&rules(new), &rules(old))
    }

    #[test]
    fn only_new_and_reordered_rules_are_shown() {
        let old = "rule = [{ who = 'a' }, { who = 'b' }]";
        let inserted = "rule = [{ who = 'c' }, { who = 'a' }, { who = 'b' }]";
        assert_eq!(added(old, inserted), r#"rule 1 = { who = "c" }"#);
        assert_eq!(added(inserted, old), "");
        let swapped = "rule = [{ who = 'b' }, { who = 'a' }]";
        assert_eq!(added(old, swapped).lines().count(), 2);
    }

    #[test]
    fn a_changed_secret_is_noticed_but_never_shown() {
        for document in [
            "[[token]]\nname = 'ci' # SECRET\n\"sha256\" = 'SECRET'",
            "token = [['ci', 'SECRET']]",
            "jwt = [{ keys = '''\nSECRET\n''' }]",
            "jwt = [{ keys_url = 'https://me:SECRET@example.com/keys?token=SECRET' }]",
        ] {
            let shown = added(&document.replace("SECRET", "old"), document);
            assert!(
                shown.contains(HIDDEN) && !shown.contains("SECRET"),
                "{shown}"
            );
        }
    }
}
