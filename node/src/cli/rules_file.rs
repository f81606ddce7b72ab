//! Documents of rules, as commands print them and take them back.

use std::{fs, io, path::Path};

use anyhow::Context;
use weir_proto::cluster::Rules;

use super::{say, terminal::note};

/// Beginning of the first line that is printed: the revision of the rules.
const REVISION: &str = "# revision ";

/// Prints rules with their revision; if there are none, a sample, and what that means.
pub(super) fn print(rules: &Rules, none: &str, sample: &str) {
    let is_empty = rules.text.trim().is_empty();
    if is_empty {
        note(&format!("there are no rules: {none}. This is a sample."));
    }
    let text = if is_empty { sample } else { &rules.text };
    let revision = rules.revision;
    say(format_args!("{REVISION}{revision}\n{}", text.trim_end()));
}

/// Reads rules from a file, or from standard input for `-`. If they were printed once, with
/// their revision of then.
pub(super) fn read(file: &Path) -> anyhow::Result<(String, Option<u64>)> {
    let text = read_text(file)?;
    // A command that failed leaves this, and without rules all is allowed and nothing is kept.
    anyhow::ensure!(
        !text.trim().is_empty(),
        "the document is empty; to remove all rules, set one with a comment alone: # no rules"
    );
    Ok(match printed(&text) {
        Some((rules, revision)) => (rules.to_owned(), Some(revision)),
        None => (text, None),
    })
}

/// Reads a file, or standard input for `-`.
pub(super) fn read_text(file: &Path) -> anyhow::Result<String> {
    if file.as_os_str() == "-" {
        return Ok(io::read_to_string(io::stdin())?);
    }
    let read = fs::read_to_string(file);
    read.with_context(|| format!("cannot read {}", file.display()))
}

fn printed(text: &str) -> Option<(&str, u64)> {
    let (revision, text) = text.strip_prefix(REVISION)?.split_once('\n')?;
    Some((text, revision.trim().parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_says_which_rules_it_was_made_from() {
        let rules = printed("# revision 12\n[[rule]]\n");
        assert_eq!(rules, Some(("[[rule]]\n", 12)));
        for own in ["[[rule]]\n", "# revision of May\n[[rule]]\n", ""] {
            assert_eq!(printed(own), None, "{own}");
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
            fs::write(file.path(), text).unwrap();
            assert_eq!(read(file.path()).is_ok(), is_meant, "{text:?}");
        }
    }
}
