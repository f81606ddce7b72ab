//! Skipped tests: the one way to say that this machine lacks what a test needs.
//!
//! libtest cannot skip a test that has begun, so it passes. It is named on standard error,
//! and once more when all tests have ended, by `.ci/test`. In CI, where the variable `CI` is
//! set, nothing may be missing: there it fails.

use std::{
    env,
    fs::File,
    io::{self, Write},
    thread,
};

/// Environment variable with the file to which `.ci/test` wants skipped tests added.
const LIST: &str = "WEIR_SKIPPED_TESTS";

/// Names the calling test as skipped, in whole or in part, with the reason in one line. Has
/// to be called on the thread of the test, which has its name.
///
/// # Panics
///
/// Where `CI` is set.
pub fn skip(why: &str) {
    assert!(
        env::var_os("CI").is_none(),
        "no test is skipped where CI is set: {why}"
    );
    let thread = thread::current();
    let test = thread.name().unwrap_or("a test");
    let line = format!("{test}: {}\n", why.replace('\n', " "));
    // Past the capture of libtest. A closed stderr is no reason to fail a test.
    let _ = write!(io::stderr(), "skipped {line}");
    if let Some(list) = env::var_os(LIST) {
        // In one write, since test programs may run side by side.
        let list = File::options().append(true).create(true).open(list);
        let added = list.and_then(|mut list| list.write_all(line.as_bytes()));
        added.expect("the list of skipped tests can be written");
    }
}
