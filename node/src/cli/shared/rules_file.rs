//! Prints rules documents with their revision, and reads edited copies back.

use std::{io, path::Path};

use anyhow::Context;
use weir_core::text_file;
use weir_proto::cluster::Rules;

use super::terminal::note;
use crate::cli::say;

/// Prefix of the first printed line, which gives the revision of the rules.
const REVISION: &str = "# revision ";

/// Prints rules with their revision. If there are none, prints `sample`, and a note with their
/// effect `none`.
pub(crate) fn print(rules: &Rules, none: &str, sample: &str) {
    let is_empty = rules.text.trim().is_empty();
    if is_empty {
        note(&format!("there are no rules: {none}. This is a sample."));
    }
    // Earlier versions stored the line if it was not the first.
    let (text, _) = without_revision(if is_empty { sample } else { &rules.text });
    let revision = rules.revision;
    say(format_args!("{REVISION}{revision}\n{}", text.trim_end()));
}

/// Reads rules from a file, or from standard input for `-`. Also returns the revision that they
/// were printed with, if the file has one.
pub(crate) fn read(file: &Path) -> anyhow::Result<(String, Option<u64>)> {
    split(&read_text(file)?)
}

/// Splits a document into the rules, and the revision that they were printed with.
pub(crate) fn split(text: &str) -> anyhow::Result<(String, Option<u64>)> {
    // A failed command leaves an empty file. Accepting it would deny everybody, or retain
    // nothing.
    anyhow::ensure!(
        !text.trim().is_empty(),
        "the document is empty; to remove all rules, set one with a comment alone: # no rules"
    );
    Ok(without_revision(text))
}

/// Reads a file, or standard input for `-`.
pub(crate) fn read_text(file: &Path) -> anyhow::Result<String> {
    if file.as_os_str() == "-" {
        let read = text_file::read_from(io::stdin(), text_file::MAX_BYTES);
        return read.context("cannot read standard input");
    }
    text_file::read(file).with_context(|| format!("cannot read {}", file.display()))
}

/// Removes the revision lines from a document, wherever an edit has moved them, and returns the
/// highest revision.
fn without_revision(text: &str) -> (String, Option<u64>) {
    let mut rules = String::new();
    let mut revision = None;
    for line in text.split_inclusive('\n') {
        match revision_in(line) {
            Some((before, number)) => {
                revision = revision.max(Some(number));
                if !before.is_empty() {
                    rules.extend([before, "\n"]);
                }
            }
            None => rules += line,
        }
    }
    (rules, revision)
}

/// Finds a revision in a line, and also returns the text before it. There is such text if `cat` has
/// appended the revision to a line without a line break.
fn revision_in(line: &str) -> Option<(&str, u64)> {
    let is_blank = |c: char| c.is_whitespace() || c == '\u{feff}';
    line.match_indices('#').find_map(|(at, _)| {
        let rest = line[at + 1..]
            .trim_start()
            .strip_prefix("revision")?
            .trim_start();
        let digits = rest
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(rest.len());
        let remark = rest[digits..].trim_start();
        let before = match line[..at].trim_matches(|c| is_blank(c) || c == '#') {
            "" => "",
            // This is the user's own comment after a value.
            _ if line[..at].ends_with(char::is_whitespace) => return None,
            _ => line[..at].trim_end_matches(is_blank),
        };
        let is_whole = remark.is_empty() || remark.starts_with(['#', '(']);
        is_whole.then_some((before, rest[..digits].parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_revision_counts_wherever_an_edit_leaves_it() {
        for (text, rules) in [
            ("# revision 12\na = 1\n", "a = 1\n"),
            ("\u{feff}# revision 12\r\na = 1\r\n", "a = 1\r\n"),
            ("\n# ours\n# revision 12\na = 1\n", "\n# ours\na = 1\n"),
            ("b = 2\n  #revision  12 \na = 1\n", "b = 2\na = 1\n"),
            ("b = 2# revision 12\na = 1\n", "b = 2\na = 1\n"),
            ("a = 1\n# revision 12", "a = 1\n"),
            ("# # revision 12 (mine)\na = 1\n", "a = 1\n"),
            ("# revision 12\n# revision 7\na = 1\n", "a = 1\n"),
        ] {
            assert_eq!(without_revision(text), (rules.into(), Some(12)), "{text:?}");
        }
        for own in [
            "a = 1\n",
            "# revision of May\n",
            "# revision 3 of our policy\n",
            "# revision 2024-05-01\n",
            "a = 1 # revision 3\n",
        ] {
            assert_eq!(without_revision(own), (own.into(), None));
        }
    }

    #[test]
    fn the_output_of_a_command_that_failed_replaces_no_rules() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, is_meant) in [
            ("", false),
            ("\n", false),
            ("# no rules\n", true),
            ("# revision 3\n", true),
        ] {
            std::fs::write(file.path(), text).unwrap();
            assert_eq!(read(file.path()).is_ok(), is_meant, "{text:?}");
        }
    }
}
