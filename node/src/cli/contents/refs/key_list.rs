//! Lists of cache keys, as `bst show` prints them and as people edit them.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context, bail, ensure};
use weir_admin::artifact_keys::MAX_KEYS;
use weir_core::{text_file, types::printable::printable};
use weir_metadata::refs::artifact_name::{ArtifactName, KEY_DIGITS, SHORT_KEY_DIGITS};

/// The words of the states that `bst show` prints beside a key.
const STATES: [&str; 7] = [
    "cached",
    "buildable",
    "waiting",
    "failed",
    "fetch",
    "needed",
    "junction",
];

#[derive(Default, Debug)]
pub(crate) struct KeyList {
    pub(crate) entries: BTreeSet<String>,
    /// The element on the line of each key that has one.
    pub(crate) elements: Vec<(String, String)>,
}

/// Reads the entries of a file, or of standard input for `-`.
pub(super) fn read(file: &Path) -> anyhow::Result<KeyList> {
    let (name, text) = if file == Path::new("-") {
        let text = text_file::read_from(std::io::stdin(), text_file::MAX_BYTES);
        ("standard input".to_owned(), text)
    } else {
        (file.display().to_string(), text_file::read(file))
    };
    let text = text.with_context(|| format!("cannot read {name}"))?;
    let list = parse(&text).with_context(|| name.clone())?;
    ensure!(!list.entries.is_empty(), "there are no keys in {name}");
    Ok(list)
}

/// Parses a key list. An unrecognized word stays in the list and is later reported as not found,
/// because skipping it could leave a release incomplete.
pub(crate) fn parse(text: &str) -> anyhow::Result<KeyList> {
    let text = anstream::adapter::strip_str(text).to_string();
    let mut entries = BTreeSet::new();
    let mut elements = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default();
        let words = line.split(|c: char| c.is_whitespace() || ",;\"'[]".contains(c));
        let words: Vec<_> = words.filter(|word| !word.is_empty()).map(entry).collect();
        if words.iter().any(|word| word.ends_with("????")) {
            bail!(
                "line {}: BuildStream has no key for this element yet; build it, or run `bst \
                 source track`",
                number + 1
            );
        }
        let key = words.iter().find(|word| is_key(word)).cloned();
        let has_key = key.is_some();
        elements.extend(key.zip(words.iter().find(|word| word.ends_with(".bst")).cloned()));
        let is_label = |word: &String| word.ends_with(".bst") || STATES.contains(&&**word);
        entries.extend(
            words
                .into_iter()
                .filter(|word| !(has_key && is_label(word))),
        );
    }
    ensure!(
        entries.len() <= MAX_KEYS,
        "there are {} keys, and one command takes at most {MAX_KEYS}",
        entries.len()
    );
    Ok(KeyList { entries, elements })
}

/// Normalizes a word to the form that nodes expect: `KEY` or `PROJECT/ELEMENT/KEY`.
fn entry(word: &str) -> String {
    let normal = |key: &str| {
        if is_hex(key) {
            key.to_ascii_lowercase()
        } else {
            key.to_owned()
        }
    };
    match ArtifactName::parse(word) {
        Some(name) => format!("{}/{}/{}", name.project, name.element, normal(name.key)),
        None => normal(word),
    }
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

fn is_key(entry: &str) -> bool {
    let key = ArtifactName::parse(entry).map_or(entry, |name| name.key);
    (SHORT_KEY_DIGITS..=KEY_DIGITS).contains(&key.len()) && is_hex(key)
}

/// Returns the message for an entry that matched no artifact.
pub(super) fn not_found(entry: &str) -> String {
    let shown = printable(entry);
    if is_key(entry) {
        format!("no artifact has the key {shown}")
    } else {
        format!(
            "no artifact has the key {shown}: a key has {SHORT_KEY_DIGITS} to {KEY_DIGITS} hex \
             digits, as bst show --format '%{{full-key}}' prints it"
        )
    }
}

#[cfg(test)]
mod tests {
    use weir_core::testing::saved_forms::saved_forms;

    use super::*;

    #[test]
    fn keys_are_read_as_bst_prints_them_and_people_edit_them() {
        let key = "3710ab12".repeat(8);
        let urn = "urn:fdc:buildstream.build:2020:artifact:";
        for (text, expected) in [
            ("KEY\n", "KEY"),
            ("KEY\r\n\r\n  KEY  \r\n", "KEY"),
            ("\x1b[33mKEY\x1b[0m\n", "KEY"),
            ("\x1b[2m\x1b[33m3710ab12\x1b[0m\n", "3710ab12"),
            ("3710AB12\nffffffff", "3710ab12 ffffffff"),
            ("# release 4.2\nKEY # the base\n", "KEY"),
            ("      cached KEY base.bst \n", "KEY"),
            ("fetch needed 3710ab12 sdk.bst:a/b/c.bst\n", "3710ab12"),
            ("[\"KEY\", \"ffffffff\"]", "KEY ffffffff"),
            ("sample/base/KEY\n", "sample/base/KEY"),
            (&format!("{urn}sample/base/KEY\n"), "sample/base/KEY"),
            // Unrecognized words stay in the list, and are reported later.
            ("base.bst\n", "base.bst"),
            ("KEY 3710ab1z\n", "KEY 3710ab1z"),
            ("0f\n", "0f"),
        ] {
            let expected = expected.replace("KEY", &key);
            let expected: BTreeSet<_> = expected.split(' ').map(str::to_owned).collect();
            for (form, bytes) in saved_forms(&text.replace("KEY", &key)) {
                let text = text_file::decode(&bytes).unwrap();
                assert_eq!(parse(&text).unwrap().entries, expected, "{form}: {text:?}");
            }
        }
    }

    #[test]
    fn what_is_no_key_is_explained() {
        let unresolved = parse("ffffffff\nno reference ???????? src.bst\n").unwrap_err();
        assert!(unresolved.to_string().starts_with("line 2: BuildStream"));
        for (entry, is_explained) in [("base.bst", true), ("3710", true), ("3710ab12", false)] {
            assert_eq!(not_found(entry).contains("full-key"), is_explained);
        }
    }
}
