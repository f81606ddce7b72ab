//! Compares configurations line by line, and hides their secrets.
//!
//! Rule documents are compared after parsing. A textual diff would copy comments into the history,
//! and could not tell which lines belong to a key or to the hash of a token.

use std::{collections::HashSet, fmt::Display};

use serde::Serialize;
use sha2::{Digest, Sha256};
use toml::{Table, Value};
use weir_core::types::digest::hex;

use crate::client_tokens::ClientToken;

/// The fields that hold public keys or certificates. They are shown as fingerprints, because they
/// are long, and a private key may have been pasted with them.
const KEY_FIELDS: [&str; 3] = ["keys", "keys_ca", "ca"];

/// Replaces a secret. It has no fingerprint, because a short secret can be guessed from its hash.
const HIDDEN: &str = "(hidden)";

/// Follows a new line that would otherwise look like the one that it replaces.
const HIDDEN_CHANGE: &str = "  # a hidden value has changed";

/// One option, or one entry of a rule document.
#[derive(PartialEq, Eq, Hash)]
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
        let shown = format!("{label} = {value}").replace('\n', "\\n");
        Self { compared, shown }
    }
}

/// Returns the removed and the added lines. No line is in both.
pub(super) fn difference(old: &[Line], new: &[Line]) -> [String; 2] {
    let mut removed = changed_lines(old, new);
    let mut added = changed_lines(new, old);
    // Other entries have moved around an entry that keeps its number, and their lines show that.
    let before: HashSet<_> = removed.iter().copied().collect();
    let unmoved: HashSet<_> = added.extract_if(.., |line| before.contains(line)).collect();
    removed.retain(|line| !unmoved.contains(line));

    let removed = Vec::from_iter(removed.iter().map(|line| &*line.shown));
    let before: HashSet<_> = removed.iter().copied().collect();
    let added = added.iter().map(|line| {
        if before.contains(&*line.shown) {
            format!("{}{HIDDEN_CHANGE}", line.shown)
        } else {
            line.shown.clone()
        }
    });
    [removed.join("\n"), Vec::from_iter(added).join("\n")]
}

/// Returns the lines that `other` does not have, or has in a different order.
fn changed_lines<'a>(lines: &'a [Line], other: &[Line]) -> Vec<&'a Line> {
    let [ours, theirs] = [lines, other]
        .map(|lines| HashSet::<_>::from_iter(lines.iter().map(|line| &line.compared)));
    let mut common = other
        .iter()
        .map(|line| &line.compared)
        .filter(|text| ours.contains(text));
    let changed = lines
        .iter()
        .filter(|line| !theirs.contains(&line.compared) || common.next() != Some(&line.compared));
    changed.collect()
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
        _ if name == "sha256" => *value = HIDDEN.into(),
        _ if KEY_FIELDS.contains(&name) => {
            let hash = hex(&Sha256::digest(value.to_string()));
            *value = format!("(fingerprint {})", &hash[..12]).into();
        }
        // Serde also accepts an entry as a list of its values, which have no names to go by.
        Value::Array(_) if ["token", "jwt"].contains(&name) => *value = HIDDEN.into(),
        Value::Array(values) => values
            .iter_mut()
            .for_each(|value| hide_secrets(name, value)),
        Value::Table(table) => table
            .iter_mut()
            .for_each(|(name, value)| hide_secrets(name, value)),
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
        let [removed, added] = difference(&rules(old), &rules(new));
        for line in removed.lines() {
            assert!(added.lines().all(|text| text != line), "{line} is in both");
        }
        added
    }

    #[test]
    fn only_new_and_reordered_rules_are_shown() {
        let old = "rule = [{ who = 'a' }, { who = 'b' }]";
        let inserted = "rule = [{ who = 'c' }, { who = 'a' }, { who = 'b' }]";
        assert_eq!(added(old, inserted), r#"rule 1 = { who = "c" }"#);
        assert_eq!(added(inserted, old), "");
        let swapped = "rule = [{ who = 'b' }, { who = 'a' }]";
        assert_eq!(added(old, swapped).lines().count(), 2);
        let around = "rule = [{ who = 'c' }, { who = 'b' }, { who = 'a' }]";
        assert_eq!(
            added(old, around),
            "rule 1 = { who = \"c\" }\nrule 3 = { who = \"a\" }"
        );
    }

    #[test]
    fn changed_keys_are_shown_beside_other_changes() {
        let entry =
            |audience, keys| format!("jwt = [{{ audience = '{audience}', keys = '{keys}' }}]");
        let [same_keys, other_keys] =
            ["1", "2"].map(|text| added(&entry("a", "1"), &entry("b", text)));
        assert_ne!(same_keys, other_keys);
    }

    #[test]
    fn a_changed_secret_is_noticed_but_never_shown() {
        for document in [
            "[[token]]\nname = 'ci' # SECRET\n\"sha256\" = 'SECRET'",
            "token = [['ci', 'SECRET']]",
            "jwt = [{ keys = '''\nSECRET\n''' }]",
            "jwt = [{ name = \"two\\nlines\", keys_ca = 'SECRET' }]",
            "jwt = [{ keys_url = 'https://me:SECRET@example.com/keys?token=SECRET' }]",
        ] {
            let shown = added(&document.replace("SECRET", "old"), document);
            assert!(!shown.is_empty() && !shown.contains("SECRET"), "{shown}");
        }
    }
}
