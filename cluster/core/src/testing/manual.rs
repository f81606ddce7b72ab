//! Generated sections of the manual, as tests that fail when a page is stale. With
//! `WEIR_UPDATE_DOCS=1` they rewrite it instead.
//!
//! A page is written by hand, apart from the sections between `<!-- begin NAME: … -->` and
//! `<!-- end NAME -->`.

use std::{env, fs, path::PathBuf};

const UPDATE: &str = "WEIR_UPDATE_DOCS";

/// Replaces a generated section. `render` receives its current text.
pub fn replace_section(page: &str, name: &str, render: impl FnOnce(&str) -> String) -> String {
    let find = |from: usize, marker: &str| match page[from..].find(marker) {
        Some(offset) => from + offset,
        None => panic!("the page has no {marker}"),
    };
    let start = find(find(0, &format!("<!-- begin {name}:")), "\n");
    let end = find(start, &format!("<!-- end {name} -->"));
    let section = render(&page[start..end]);
    format!(
        "{}\n\n{}\n\n{}",
        &page[..start],
        section.trim(),
        &page[end..]
    )
}

/// Fails unless a page has this text, or else rewrites it if the variable asks for that.
pub fn check_or_update(path: &str, expected: &str) {
    let actual = read(path);
    if env::var_os(UPDATE).is_some_and(|value| value == "1") {
        return fs::write(in_repository(path), expected).unwrap();
    }
    let difference = actual.lines().zip(expected.lines()).find(|(a, b)| a != b);
    assert!(
        actual == expected,
        "{path} is stale; run this test with {UPDATE}=1. First difference: {difference:#?}"
    );
}

/// Reads a file by its path in the repository.
#[must_use]
pub fn read(path: &str) -> String {
    fs::read_to_string(in_repository(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn in_repository(path: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "../..", path].iter().collect()
}
