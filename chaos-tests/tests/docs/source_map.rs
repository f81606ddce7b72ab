//! Protects: the manual's map of the code matches the code.

use std::{fs, path::Path};

use weir_chaos_tests::harness::{program::workspace, sources};

fn paths() -> Vec<String> {
    sources::read(workspace()).unwrap().into_keys().collect()
}

fn read(path: &str) -> String {
    fs::read_to_string(workspace().join(path)).unwrap()
}

#[test]
fn the_architecture_lists_every_crate_and_design_page() {
    let page = read("docs/architecture.md");
    let manifest: toml::Table = read("Cargo.toml").parse().unwrap();
    for member in manifest["workspace"]["members"].as_array().unwrap() {
        let row = format!("| `{}` |", member.as_str().unwrap());
        assert!(page.contains(&row), "no row {row}");
    }
    for path in paths()
        .iter()
        .filter(|path| path.starts_with("docs/design/"))
    {
        assert!(page.contains(&path["docs/".len()..]), "no link to {path}");
    }
}

#[test]
fn source_files_that_pages_name_exist() {
    let paths = paths();
    // A page may leave out the first directories of a path.
    let exists = |name: &str| paths.iter().any(|path| Path::new(path).ends_with(name));
    // NAME stands for a file that the reader adds.
    let is_source = |text: &&str| text.ends_with(".rs") && !text.contains("NAME");
    let is_page = |path: &&String| path.starts_with("docs/") && path.ends_with(".md");
    for page in paths.iter().filter(is_page) {
        for name in read(page).split('`').filter(is_source) {
            assert!(exists(name), "{page} names {name}, which does not exist");
        }
    }
}
