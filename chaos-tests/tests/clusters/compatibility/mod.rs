//! The interface of released versions (`chaos-tests/released`).
//!
//! Protects: no released command, flag, variable, configuration key, JSON field, route or metric
//! disappears. Each list is recorded from a real program, and never loses a line.

mod surface;

use std::{env, fs};

use anyhow::ensure;
use weir_chaos_tests::{Trial, harness::program};

/// Only a test that hangs reaches this timeout.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(300);

/// If this environment variable is set, the test records the interface of the program under test in
/// the list of that name.
const RECORD_VARIABLE: &str = "WEIR_RECORD_SURFACE";

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn nothing_that_was_released_has_disappeared() {
        Trial::run("compatibility", TIMEOUT, |trial| {
            let directory = program::workspace().join("chaos-tests/released");
            let mut present = surface::collect(trial)?;
            if let Ok(name) = env::var(RECORD_VARIABLE) {
                let file = directory.join(format!("{name}.txt"));
                ensure!(!file.exists(), "{} is recorded already", file.display());
                let lines: Vec<_> = present.into_iter().collect();
                return Ok(fs::write(file, lines.join("\n") + "\n")?);
            }
            let version = env!("CARGO_PKG_VERSION");
            ensure!(
                directory.join(format!("{version}.txt")).exists(),
                "this version has no list: run this test with {RECORD_VARIABLE}={version}, and commit it"
            );
            present.extend(surface::conditional_metrics()?);
            let mut missing = Vec::new();
            for entry in fs::read_dir(&directory)? {
                let entry = entry?;
                for line in fs::read_to_string(entry.path())?.lines() {
                    if !present.contains(line) && !surface::is_hidden(trial, line)? {
                        missing.push(format!("{}: {line}", entry.file_name().display()));
                    }
                }
            }
            ensure!(
                missing.is_empty(),
                "these released items are missing:\n{}",
                missing.join("\n")
            );
            Ok(())
        });
    }
}
