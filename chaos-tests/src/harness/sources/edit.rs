//! Find-and-replace edits of source files, as they are written in TOML tables.

use std::{collections::BTreeMap, ops::Range};

use anyhow::{Context, Result, anyhow};
use serde::Deserialize;

use super::Files;

/// A change to one place in a source file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Edit {
    /// The path, relative to the root of the repository.
    pub file: String,
    /// A short text that occurs exactly once in the file.
    pub find: String,
    /// The replacement text. Leading and trailing whitespace is ignored.
    pub replace: String,
}

impl Edit {
    /// Returns the range of `find` in the file's text. Fails unless it occurs exactly once.
    pub fn place(&self, text: &str) -> std::result::Result<Range<usize>, String> {
        let Self { file, find, .. } = self;
        let mut places = text.match_indices(find);
        match (places.next(), places.count()) {
            (Some((start, _)), 0) => Ok(start..start + find.len()),
            (None, _) => Err(format!("`find` occurs 0 times in {file}")),
            (_, more) => Err(format!("`find` occurs {} times in {file}", more + 1)),
        }
    }
}

/// Returns `text` with all edits applied. Each edit is located in the original text, so it never
/// matches what another edit inserted.
pub fn apply<'a>(
    text: &str,
    edits: impl Iterator<Item = &'a Edit>,
) -> std::result::Result<String, String> {
    let places = edits.map(|edit| Ok((edit.place(text)?, edit)));
    let mut places = places.collect::<std::result::Result<Vec<_>, String>>()?;
    places.sort_by_key(|(place, _)| place.start);
    let mut out = String::new();
    let mut end = 0;
    for (place, edit) in places {
        if place.start < end {
            let Edit { file, find, .. } = edit;
            return Err(format!("{find:?} overlaps another edit of {file}"));
        }
        out += &text[end..place.start];
        out += edit.replace.trim();
        end = place.end;
    }
    Ok(out + &text[end..])
}

/// Applies edits to the files that they name.
pub(crate) fn apply_all<'a>(
    files: &mut Files,
    edits: impl Iterator<Item = &'a Edit>,
) -> Result<()> {
    let mut by_file = BTreeMap::<&str, Vec<_>>::new();
    for edit in edits {
        by_file.entry(&edit.file).or_default().push(edit);
    }
    for (file, edits) in by_file {
        let bytes = files.get_mut(file);
        let bytes = bytes.with_context(|| format!("there is no file {file}"))?;
        let text = apply(std::str::from_utf8(bytes)?, edits.into_iter());
        *bytes = text.map_err(|reason| anyhow!(reason))?.into_bytes();
    }
    Ok(())
}
