//! Checks that the table of mutants still matches the sources.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Result, ensure};

use super::table::{Mutant, TABLE_DIR, Test};
use crate::harness::sources::{
    self,
    edit::{self, Edit},
};

/// Rust sources by their paths from the root of the repository.
pub type Sources = BTreeMap<String, String>;

/// Maximum number of other files that an error suggests. Text that occurs in more files is too
/// common to show where the code has moved.
const MAX_SUGGESTED_FILES: usize = 3;

/// Reads the Rust sources of the repository at `root`.
pub fn read_sources(root: &Path) -> Result<Sources> {
    let files = sources::read(root)?.into_iter();
    let files = files.filter(|(path, _)| path.ends_with(".rs"));
    files
        .map(|(path, bytes)| Ok((path, String::from_utf8(bytes)?)))
        .collect()
}

/// Fails, with instructions for a fix, if an edit or a test is not where the table says.
pub fn check(mutants: &[Mutant], sources: &Sources) -> Result<()> {
    let found = mismatches(mutants, sources);
    ensure!(
        found.is_empty(),
        "{TABLE_DIR} does not fit the sources:\n{}\n\
         `find` is a short text that occurs once in `file`, and `replace` is the same text with \
         the bug, behind crate::mutant(\"Name\"). Correct them for the code as it is now; then \
         see whether the test still catches the mutant:\n\
         cargo run -p weir-chaos-tests --bin chaos -- mutants --only Name",
        found.join("\n")
    );
    Ok(())
}

pub fn mismatches(mutants: &[Mutant], sources: &Sources) -> Vec<String> {
    let mut found = Vec::new();
    for mutant in mutants {
        let own = mismatches_of(mutant, sources).into_iter();
        found.extend(own.map(|reason| format!("mutant {}: {reason}", mutant.name)));
    }
    if found.is_empty() {
        // Each edit applies on its own, so check that the edits do not conflict.
        let edits = || mutants.iter().flat_map(|mutant| &mutant.edits);
        for (file, text) in sources {
            let own = edits().filter(|edit| edit.file == *file);
            found.extend(edit::apply(text, own).err());
        }
    }
    found
}

fn mismatches_of(mutant: &Mutant, sources: &Sources) -> Vec<String> {
    let mut found = Vec::new();
    let call = format!("crate::mutant({:?})", mutant.name);
    for edit in &mutant.edits {
        found.extend(misplaced(edit, sources));
        if !edit.replace.contains(&call) {
            found.push(format!("`replace` does not call {call}"));
        }
    }
    for test in mutant.tests() {
        if !exists(&test, sources) {
            let Test {
                package,
                suite,
                name,
                ..
            } = test;
            found.push(format!("there is no test {name} in {suite} of {package}"));
        }
    }
    found
}

/// Returns the reason why an edit does not apply, if any. The reason lists other files that contain
/// the edit's text, because code is moved more often than it is changed.
fn misplaced(edit: &Edit, sources: &Sources) -> Option<String> {
    let reason = match sources.get(&edit.file) {
        Some(text) => edit.place(text).err()?,
        None => format!("there is no file {}", edit.file),
    };
    let others = sources.iter().filter(|(_, text)| edit.place(text).is_ok());
    let others: Vec<_> = others.map(|(other, _)| other.as_str()).collect();
    Some(match others.len() {
        1..=MAX_SUGGESTED_FILES => {
            format!("{reason}; it occurs once in {}", others.join(" and in "))
        }
        _ => format!("{reason}; it was {:?}", edit.find),
    })
}

/// Returns `true` if a file of the test's module defines a function with the test's name.
fn exists(test: &Test, sources: &Sources) -> bool {
    let dir = test.dir();
    let root = match test.suite.as_str() {
        "lib" => format!("{dir}/src"),
        suite => format!("{dir}/tests/{suite}"),
    };
    let name = test.name.rsplit("::").next().unwrap_or_default();
    let function = format!("fn {name}(");
    sources.iter().any(|(path, text)| {
        let file = path
            .strip_prefix(&root)
            .and_then(|file| file.strip_suffix(".rs"));
        let module = file.map(|file| file.trim_start_matches('/').replace('/', "::"));
        module.is_some_and(|module| {
            test.name.starts_with(module.trim_end_matches("mod")) && text.contains(&function)
        })
    })
}
