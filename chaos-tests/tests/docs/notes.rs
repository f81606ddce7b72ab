//! What the tests need to know about a block, apart from its text.
//!
//! A page names a block in a comment directly above it, such as `<!-- revoke -->`. The page's file in
//! `notes/` has a table of that name. Each value is a string, or a list of them:
//!
//! | Key | Meaning |
//! |---|---|
//! | `not_run` | The reason why the block cannot run |
//! | `file` | The file to which the block is written, instead of being run |
//! | `on` | The machines on which it runs, in this order |
//! | `for` | Names for each of which it runs, in place of the first |
//! | `before` | A setup command; see `scripts.rs` and `deployment/` |
//! | `shows` | Text that the output must contain |
//! | `after` | A check, or a step that the page describes in prose |
//!
//! The pages of the first year have three more:
//!
//! | Key | Meaning |
//! |---|---|
//! | `dns` | A name, and the machines in its address records from this block on |
//! | `again` | The error that a repeated block prints instead of succeeding |
//! | `down` | The reason why no pull works after this block |

use std::{collections::BTreeMap, fs, io::ErrorKind};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

const KEYS: [&str; 10] = [
    "not_run", "file", "on", "for", "before", "shows", "after", "dns", "again", "down",
];

/// The notes of one page that no block has taken yet, by the name of their block.
#[derive(Deserialize)]
pub(crate) struct PageNotes(BTreeMap<String, Notes>);

/// The notes of one block.
#[derive(Default, Deserialize)]
pub(crate) struct Notes(BTreeMap<String, Values>);

#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    One(String),
    Several(Vec<String>),
}

impl PageNotes {
    /// Reads the notes of the page at a path of the repository. A page need not have any.
    pub(crate) fn of_page(path: &str) -> Result<Self> {
        let name = path.trim_start_matches("docs/");
        let name = name.trim_start_matches("operations/").to_lowercase();
        let name = name.replace('/', "-").replace(".md", ".toml");
        let file = crate::root()
            .join("chaos-tests/tests/docs/notes")
            .join(&name);
        match fs::read_to_string(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Self::parse(""),
            text => Self::parse(&text?).context(name),
        }
    }

    pub(crate) fn parse(text: &str) -> Result<Self> {
        let page: Self = toml::from_str(text)?;
        for key in page.0.values().flat_map(|notes| notes.0.keys()) {
            ensure!(KEYS.contains(&&**key), "{key} is not one of {KEYS:?}");
        }
        Ok(page)
    }

    /// Returns the notes of the block below a comment, which may be empty.
    pub(crate) fn take(&mut self, comment: &str) -> Result<Notes> {
        let name = comment.trim().trim_start_matches("<!--");
        match name.trim_end_matches("-->").trim() {
            "" => Ok(Notes::default()),
            name => (self.0.remove(name))
                .with_context(|| format!("{name:?} has no notes, or names a second block")),
        }
    }

    /// Fails if there are notes for a block that the page does not have.
    pub(crate) fn finish(self) -> Result<()> {
        let names = Vec::from_iter(self.0.into_keys());
        ensure!(names.is_empty(), "no block has the names {names:?}");
        Ok(())
    }
}

impl Notes {
    pub(crate) fn get(&self, key: &str) -> &[String] {
        match self.0.get(key) {
            None => &[],
            Some(Values::One(value)) => std::slice::from_ref(value),
            Some(Values::Several(values)) => values,
        }
    }
}
