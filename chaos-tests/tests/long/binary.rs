//! The contents of the `weir` binary.

use std::{fs, time::Duration};

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    harness::{program, support::says},
};

/// A bound for a hang.
const LIMIT: Duration = Duration::from_secs(300);

#[test]
fn no_bug_is_planted_in_the_program() {
    Trial::run("nothing-planted", LIMIT, |trial| {
        let program = fs::read(program::weir(trial)?)?;
        let program = String::from_utf8_lossy(&program);
        says(&program, "WEIR_CONFIG")?;
        for name in ["WEIR_PLANTED", "planted bug reached", "AckBelowQuorum"] {
            ensure!(!program.contains(name), "{name} is in the program");
        }
        Ok(())
    });
}
