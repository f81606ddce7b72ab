//! The cache keys that select artifacts: full, abbreviated, or as names of artifacts.

use std::collections::{BTreeSet, HashMap};

use weir_metadata::refs::artifact_name::{ArtifactName, KEY_DIGITS, SHORT_KEY_DIGITS};

/// Maximum number of keys in one filter. A request of 4 MiB can hold this many full keys.
pub const MAX_KEYS: usize = 50_000;

/// A set of entries that select artifacts, each in the form `KEY` or `PROJECT/ELEMENT/KEY`.
#[derive(Default)]
pub struct ArtifactKeys {
    by_key: HashMap<String, BTreeSet<String>>,
    /// Lengths of the abbreviated keys.
    short: BTreeSet<usize>,
}

impl ArtifactKeys {
    pub fn new(entries: impl IntoIterator<Item = String>) -> Self {
        let mut keys = Self::default();
        for entry in entries {
            let key = key_of(&entry);
            if is_abbreviated(key) {
                keys.short.insert(key.len());
            }
            keys.by_key.entry(key.to_owned()).or_default().insert(entry);
        }
        keys
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub(crate) fn has_abbreviations(&self) -> bool {
        !self.short.is_empty()
    }

    /// Returns the entries that match an artifact.
    pub fn matching(&self, name: ArtifactName<'_>) -> Vec<&str> {
        let prefixes = self.short.range(..name.key.len());
        let prefixes = prefixes.filter_map(|digits| name.key.get(..*digits));
        let prefixes = prefixes.filter(|prefix| is_abbreviated(prefix));
        let mut matching = Vec::new();
        for key in prefixes.chain([name.key]) {
            if let Some(entries) = self.by_key.get(key) {
                let named = format!("{}/{}/{key}", name.project, name.element);
                let found = [key, &*named].map(|entry| entries.get(entry));
                matching.extend(found.into_iter().flatten().map(String::as_str));
            }
        }
        matching
    }
}

fn key_of(entry: &str) -> &str {
    entry.rsplit_once('/').map_or(entry, |(_, key)| key)
}

fn is_abbreviated(key: &str) -> bool {
    (SHORT_KEY_DIGITS..KEY_DIGITS).contains(&key.len())
        && key.bytes().all(|digit| digit.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_selects_by_key_by_its_start_or_by_name() {
        let key = "0123456789abcdef".repeat(4);
        let name = ArtifactName {
            project: "p",
            element: "app",
            key: &key,
        };
        for (entry, selects) in [
            (key.clone(), true),
            ("01234567".into(), true),
            ("0123456789ab".into(), true),
            (format!("p/app/{key}"), true),
            ("p/app/01234567".into(), true),
            ("0123456".into(), false),
            ("12345678".into(), false),
            (format!("{key}0"), false),
            (format!("p/base/{key}"), false),
            (String::new(), false),
        ] {
            let keys = ArtifactKeys::new([entry.clone(), "ffffffff".into()]);
            let expected = Vec::from_iter(selects.then_some(&*entry));
            assert_eq!(keys.matching(name), expected, "{entry}");
        }
    }
}
