//! Errors in logs: there must be no panic, and no error that the injected faults do not explain.
//!
//! Source: P10 and P12. By Weir's convention, ERROR means that a human must look. An unexplained
//! error is therefore a bug in the code or in its logging.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Result, bail, ensure};

use crate::harness::process::PANIC;

/// The maximum number of lines that an error lists.
const MAX_LISTED: usize = 8;

/// The maximum directory depth that is searched for logs.
const MAX_DEPTH: usize = 5;

/// Returns the unexplained lines of a log: all panics, and the errors that contain none of the
/// `explained` texts.
#[must_use]
pub fn faults<'a>(log: &'a str, explained: &[&str]) -> Vec<&'a str> {
    let is_error = |line: &str| {
        // In a text log, the level is the second word. In a JSON log, it is a field.
        line.split_whitespace().nth(1) == Some("ERROR") || line.contains("\"level\":\"ERROR\"")
    };
    let is_panic = |line: &str| line.contains(PANIC);
    log.lines()
        .filter(|line| {
            let is_explained = explained.iter().any(|text| line.contains(text));
            is_panic(line) || is_error(line) && !is_explained
        })
        .collect()
}

/// Fails if a `*.log` file below a directory has an unexplained error. Returns the number of log
/// files.
pub fn check(dir: &Path, explained: &[&str]) -> Result<usize> {
    let logs = find_logs(dir, MAX_DEPTH);
    let mut found = Vec::new();
    for log in &logs {
        let bytes = fs::read(log)?;
        let text = String::from_utf8_lossy(&bytes);
        let faults = faults(&text, explained);
        found.extend(
            faults
                .iter()
                .map(|line| format!("{}: {line}", log.display())),
        );
    }
    if !found.is_empty() {
        let listed: Vec<_> = found.iter().take(MAX_LISTED).cloned().collect();
        bail!(
            "{} lines in the logs are panics or unexplained errors\n{}",
            found.len(),
            listed.join("\n")
        );
    }
    Ok(logs.len())
}

/// Fails unless each text appears in a `*.log` file below a directory. This shows that the run
/// exercised what it is meant to test.
pub fn ensure_logged(dir: &Path, texts: &[&str]) -> Result<()> {
    let mut left: Vec<&str> = texts.to_vec();
    for log in find_logs(dir, MAX_DEPTH) {
        let bytes = fs::read(log)?;
        let text = String::from_utf8_lossy(&bytes);
        left.retain(|wanted| !text.contains(wanted));
    }
    ensure!(
        left.is_empty(),
        "no log contains {left:?}, so the expected event did not happen"
    );
    Ok(())
}

/// Returns `true` if any `*.log` file below a directory contains the text. Unreadable files are
/// skipped.
#[must_use]
pub(crate) fn any_log_contains(dir: &Path, text: &str) -> bool {
    find_logs(dir, MAX_DEPTH).iter().any(|log| {
        let bytes = fs::read(log).unwrap_or_default();
        String::from_utf8_lossy(&bytes).contains(text)
    })
}

fn find_logs(dir: &Path, depth: usize) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            if depth > 1 {
                found.extend(find_logs(&path, depth - 1));
            }
        } else if path.extension().is_some_and(|end| end == "log") {
            found.push(path);
        }
    }
    found.sort();
    found
}
