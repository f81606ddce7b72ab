//! Creates a copy of the sources that contains all mutants, each behind a runtime switch.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context, Result};

use super::table::Mutant;
use crate::harness::sources::{self, Files, edit};

/// Source of the switch module, which is added to each package that has mutants.
const SWITCH: &str = include_str!("switch.rs");
const DECLARATION: &str = "\nmod mutant;\nuse mutant::mutant;\n";

/// Writes the sources of the checkout at `root` to `copy`, with these mutants applied.
pub fn make(root: &Path, copy: &Path, mutants: &[Mutant]) -> Result<()> {
    let mut files = sources::read(root)?;
    add_mutants(&mut files, mutants)?;
    sources::write(copy, files)
}

fn add_mutants(files: &mut Files, mutants: &[Mutant]) -> Result<()> {
    let edits = || mutants.iter().flat_map(|mutant| &mutant.edits);
    edit::apply_all(files, edits())?;
    let packages = edits().map(|edit| {
        let package = edit.file.split_once("/src/").map(|(package, _)| package);
        package.with_context(|| format!("{} is not in a package", edit.file))
    });
    for package in packages.collect::<Result<BTreeSet<_>>>()? {
        files.insert(format!("{package}/src/mutant.rs"), SWITCH.into());
        let root = files.get_mut(&format!("{package}/src/lib.rs"));
        let root = root.with_context(|| format!("{package} is not a library"))?;
        root.extend(DECLARATION.bytes());
    }
    Ok(())
}
