//! Protects: each part of the store imports only the parts below it.

use std::{fs, path::Path};

/// The modules of the crate, from the bottom up.
const LAYERS: &str = "error capacity config clock lease_state layout stall volume blocking index \
    headroom statistics files segments absent leases clean_stop checkpoint maintenance_queue \
    quarantine read purged compressor_control output new_segment format_guard eviction uptime \
    admission write maintenance compressor scrub purge recovery reset_marks rewind local_store fsck";

#[test]
fn parts_import_only_parts_below_them() {
    let layers: Vec<_> = LAYERS.split_whitespace().collect();
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for entry in fs::read_dir(sources).unwrap() {
        let path = entry.unwrap().path();
        let part = path.file_stem().unwrap().to_str().unwrap();
        if ["lib", "tests"].contains(&part) {
            continue;
        }
        let layer = layers.iter().position(|layer| *layer == part);
        let allowed = &layers[..=layer.unwrap_or_else(|| panic!("add {part} to LAYERS"))];
        for name in imports(&production_code(&path)) {
            assert!(allowed.contains(&name), "{part} imports {name}");
        }
    }
}

#[test]
fn imports_are_found_in_paths_and_groups() {
    let code = "use crate::{a::{self, B}, c, d::e::F};\nfn g() { crate::h::i(j, k) }";
    assert_eq!(imports(code), ["a", "c", "d", "h"]);
}

/// Returns the code of a file or directory, without comments and tests.
fn production_code(path: &Path) -> String {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries
            .map(|entry| production_code(&entry.unwrap().path()))
            .collect();
    }
    if path.to_str().unwrap().ends_with("tests.rs") {
        return String::new();
    }
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    lines
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect()
}

/// Returns the names that directly follow `crate::`, alone or in a group.
fn imports(code: &str) -> Vec<&str> {
    let mut starts = Vec::new();
    for path in code.split("crate::").skip(1) {
        if !path.starts_with('{') {
            starts.push(path);
            continue;
        }
        let mut depth = 0;
        for (at, character) in path.char_indices() {
            depth += i32::from(character == '{') - i32::from(character == '}');
            match (depth, character) {
                (0, _) => break,
                (1, '{' | ',') => starts.push(path[at + 1..].trim_start()),
                _ => {}
            }
        }
    }
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    let names = starts
        .into_iter()
        .filter_map(|start| start.split(is_separator).next());
    names.filter(|name| !name.is_empty()).collect()
}
