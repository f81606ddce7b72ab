//! The configuration reference: the keys of `weir.toml` from the commented sample, and the cluster
//! settings with their defaults.

use std::{collections::BTreeSet, mem};

use weir_core::types::units::exact_bytes;
use weir_daemon::config::Config;
use weir_metadata::Settings;

use super::markdown::{code, prose, table};

/// A section of the sample.
struct Section {
    name: String,
    introduction: String,
    keys: Vec<Key>,
}

struct Key {
    /// The full name, as `section.key`.
    name: String,
    /// The value in the sample, or `None` if the key is commented out.
    value: Option<String>,
    comment: String,
}

/// Renders a table for each section of the sample. Panics unless the sample describes exactly the
/// keys of [`Config`].
pub(super) fn keys(sample: &str) -> String {
    let mut missing = BTreeSet::from_iter(Config::keys());
    let mut text = String::new();
    for section in parse(sample) {
        text += &format!("### {}\n\n", code(&format!("[{}]", section.name)));
        if !section.introduction.is_empty() {
            text += &format!("{}\n\n", prose(&section.introduction));
        }
        for Key { name, comment, .. } in &section.keys {
            assert!(missing.remove(name), "{name} is unknown or repeated");
            assert!(!comment.is_empty(), "{name} has no comment in the sample");
        }
        let rows: Vec<_> = section.keys.iter().map(Key::row).collect();
        text += &table(&["Key, variable", "Default", "Description"], &rows);
    }
    assert!(missing.is_empty(), "not in the sample: {missing:?}");
    text
}

/// Renders the table of cluster settings. Names and defaults come from the code. Descriptions are
/// written in the table itself, and are copied from its `current` text.
pub(super) fn settings(current: &str) -> String {
    let description = |name: &str| {
        let start = format!("{} | ", code(name));
        let row = current.lines().find_map(|line| line.strip_prefix(&start));
        let cells = row.and_then(|row| row.split_once(" | "));
        let (_, text) = cells.unwrap_or_else(|| panic!("add a row: {start}DEFAULT | DESCRIPTION"));
        text.to_owned()
    };
    let rows = Settings::default().list().into_iter();
    let rows = rows.map(|(name, default)| vec![code(name), code(&default), description(name)]);
    let rows: Vec<_> = rows.collect();
    table(&["Setting", "Default", "Description"], &rows)
}

/// Reads the sample. A comment describes the key below it, or its section if an empty line follows.
fn parse(sample: &str) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    let mut comment = String::new();
    for line in sample.lines() {
        if let Some(name) = line.strip_prefix('[') {
            sections.push(Section {
                name: name.trim_end_matches(']').into(),
                introduction: String::new(),
                keys: Vec::new(),
            });
            continue;
        }
        let Some(section) = sections.last_mut() else {
            continue;
        };
        let text = line.strip_prefix("# ").unwrap_or(line);
        match text.split_once(" = ").filter(|(key, _)| !key.contains(' ')) {
            Some((key, value)) => section.keys.push(Key {
                name: format!("{}.{key}", section.name),
                value: (!line.starts_with('#')).then(|| value.into()),
                comment: mem::take(&mut comment),
            }),
            None if line.is_empty() => section.introduction += &mem::take(&mut comment),
            None => comment += &format!("{text} "),
        }
    }
    sections
}

impl Key {
    /// Renders the key as a table row. A key that is commented out has no default, unless its
    /// comment ends with "Default: …".
    fn row(&self) -> Vec<String> {
        let (description, default) = match &self.value {
            Some(value) => (&*self.comment, code(&self.readable(value))),
            None => match self.comment.split_once("Default: ") {
                Some((text, default)) => (text, prose(default.trim_end_matches([' ', '.']))),
                None => (&*self.comment, "none".into()),
            },
        };
        let variable = Config::variable(&self.name);
        let names = format!("{}<br>{}", code(&self.name), code(&variable));
        vec![names, default, prose(description)]
    }

    /// Formats a size with its unit, and returns any other value unchanged.
    fn readable(&self, value: &str) -> String {
        match value.parse() {
            Ok(bytes @ 1..) if self.name.ends_with("_bytes") => format!("{:?}", exact_bytes(bytes)),
            _ => value.into(),
        }
    }
}
