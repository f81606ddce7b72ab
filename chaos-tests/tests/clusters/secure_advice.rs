//! Protects: no help text, message, sample or page of the manual advises a command that creates a
//! cluster without access rules.

use std::{fs, path::Path};

use weir_chaos_tests::harness::program;

const COMMAND: &str = "weir init";

/// Each of these gives a new cluster its access rules.
const FLAGS: [&str; 4] = ["--secure", "--private", "--access", "--restore"];

const ROOTS: [&str; 5] = ["README.md", "deploy", "docs", "node/samples", "node/src"];

/// The changelog, and the reference that is generated from the help texts.
const SKIPPED: [&str; 2] = ["docs/changelog.md", "docs/commands.md"];

#[test]
fn nothing_advises_a_cluster_without_access_rules() {
    let mut commands = Vec::new();
    for root in ROOTS {
        collect(Path::new(root), &mut commands);
    }
    assert!(
        commands.len() > 10,
        "the search found too few commands: {commands:?}"
    );
    commands.retain(|command| !FLAGS.iter().any(|flag| command.contains(flag)));
    assert!(commands.is_empty(), "add --secure: {commands:#?}");
}

/// Adds each use of the command below a path of the workspace, with the name of its file.
fn collect(path: &Path, commands: &mut Vec<String>) {
    let full = program::workspace().join(path);
    if SKIPPED.iter().any(|skipped| path == Path::new(skipped)) {
        return;
    }
    if full.is_dir() {
        for entry in fs::read_dir(full).unwrap() {
            collect(&path.join(entry.unwrap().file_name()), commands);
        }
        return;
    }
    let text = String::from_utf8_lossy(&fs::read(full).unwrap()).into_owned();
    let text = shown_text(path, &text);
    for (at, _) in text.match_indices(COMMAND) {
        let command = text[at..].split(['`', '\n']).next().unwrap();
        commands.push(format!("{}: {command}", path.display()));
    }
}

/// Returns the text without comments for developers, and with wrapped commands on one line.
fn shown_text(path: &Path, text: &str) -> String {
    let is_rust = path.extension().is_some_and(|it| it == "rs");
    let has_help = path.starts_with("node/src/cli") || path.starts_with("node/src/config");
    let mut shown = String::new();
    for line in text.lines().map(str::trim) {
        let line = match line.strip_prefix("///") {
            Some(help) if has_help => help.trim(),
            _ if is_rust && line.starts_with("//") => continue,
            _ => line.trim_start_matches("# "),
        };
        let is_wrapped = line.ends_with('\\') || line.ends_with("`weir");
        shown += line.trim_end_matches(['\\', ' ']);
        shown.push(if is_wrapped { ' ' } else { '\n' });
    }
    shown
}
