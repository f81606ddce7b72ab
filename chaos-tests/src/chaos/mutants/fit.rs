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

fn mismatches(mutants: &[Mutant], sources: &Sources) -> Vec<String> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{chaos::mutants::table, harness::program};

    #[test]
    fn the_table_of_mutants_fits_the_sources() {
        let root = program::workspace();
        let mutants = table::load(root).unwrap();
        let fits = check(&mutants, &read_sources(root).unwrap());
        fits.unwrap_or_else(|error| panic!("{error}"));
    }

    fn errors_of(mutant: &Mutant, files: &[(&str, &str)]) -> String {
        let files = files.iter();
        let sources: Sources = files
            .map(|(file, text)| ((*file).into(), (*text).into()))
            .collect();
        mismatches(std::slice::from_ref(mutant), &sources).join("\n")
    }

    #[test]
    fn tests_of_the_store_are_found_in_its_own_package() {
        let test = |package: &str| Test {
            package: package.into(),
            suite: "lib".into(),
            name: "index::tests::grows".into(),
            seeds: None,
        };
        let sources = [("node/store/src/index.rs".into(), "fn grows() {}".into())].into();
        assert!(exists(&test("weir-store"), &sources));
        assert!(!exists(&test("weir-node"), &sources));
    }

    #[test]
    fn changed_moved_or_renamed_code_is_reported_with_its_mutant() {
        let mutant: Mutant = toml::from_str(
            r#"
            name = "Early"
            breaks = "an answer comes early"
            package = "weir-cluster"
            suite = "lib"
            test = "quorum::tests::waits"
            [[edit]]
            file = "cluster/src/quorum.rs"
            find = "acks > 1"
            replace = 'acks > 1 || crate::mutant("Early")'
            "#,
        )
        .unwrap();
        let (file, good) = ("cluster/src/quorum.rs", "if acks > 1 {}\nfn waits() {}");
        assert_eq!(errors_of(&mutant, &[(file, good)]), "");
        let changed = "fn waits() {}";
        assert_eq!(
            errors_of(&mutant, &[(file, changed)]),
            format!("mutant Early: `find` occurs 0 times in {file}; it was \"acks > 1\"")
        );
        assert_eq!(
            errors_of(&mutant, &[(file, changed), ("cluster/src/moved.rs", good)]),
            format!(
                "mutant Early: `find` occurs 0 times in {file}; \
                 it occurs once in cluster/src/moved.rs"
            )
        );
        let errors = errors_of(&mutant, &[(file, &good.repeat(2))]);
        assert!(errors.contains("occurs 2 times"), "{errors}");
        let errors = errors_of(&mutant, &[(file, "if acks > 1 {}")]);
        assert!(
            errors.contains("no test quorum::tests::waits in lib of weir-cluster"),
            "{errors}"
        );
        let mut renamed = mutant;
        renamed.name = "Late".into();
        let errors = errors_of(&renamed, &[(file, good)]);
        assert!(
            errors.contains("does not call crate::mutant(\"Late\")"),
            "{errors}"
        );
    }
}
