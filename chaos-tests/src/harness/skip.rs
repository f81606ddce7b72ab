//! Skips a test whose prerequisites are missing on this machine.
//!
//! libtest cannot skip a test that has started, so a skipped test passes. Its name is printed to
//! standard error, and again by `.ci/run` after all tests. If the variable `CI` is set, the test
//! fails instead, because CI must have every prerequisite.

use std::{
    env,
    fs::File,
    io::{self, Write},
    thread,
};

/// Environment variable with the file in which `.ci/run` collects skipped tests.
const LIST: &str = "WEIR_SKIPPED_TESTS";

/// Reports that the calling test is skipped, in whole or in part, with a one-line reason. Call it
/// on the test's own thread, which is named after the test.
///
/// # Panics
///
/// Panics if `CI` is set.
pub fn skip(reason: &str) {
    assert!(
        env::var_os("CI").is_none(),
        "tests must not be skipped when CI is set: {reason}"
    );
    let thread = thread::current();
    let test = thread.name().unwrap_or("a test");
    let line = format!("{test}: {}\n", reason.replace('\n', " "));
    // Bypass libtest's output capture. A closed stderr must not fail the test.
    let _ = write!(io::stderr(), "skipped {line}");
    if let Some(list) = env::var_os(LIST) {
        // Use a single write, since test programs may run concurrently.
        let list = File::options().append(true).create(true).open(list);
        let added = list.and_then(|mut list| list.write_all(line.as_bytes()));
        added.expect("the list of skipped tests can be written");
    }
}
