//! Runs the `chaos` program from a test.

use std::process::Command;

use super::{
    program::{self, PROGRAM_VARIABLE},
    skip::skip,
    slots,
};
use crate::{faults::rig, workloads::builds};

/// Runs `chaos`. Returns whether it succeeded, and all its output.
pub fn run(arguments: &[&str]) -> (bool, String) {
    // By itself `chaos` would build `weir` with other features, and most dependencies with it.
    let weir = program::weir_before_trials().expect("weir can be built");
    let output = Command::new(program::chaos().expect("cargo has built chaos"))
        .env(PROGRAM_VARIABLE, weir)
        .args(arguments)
        .output()
        .expect("chaos can be started");
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed).into_owned();
    (output.status.success(), printed)
}

/// Asserts that `chaos smoke` with these options completes `runs` runs and finds no violation.
/// Without the fault rig, it runs only the scenarios that kill and pause nodes.
pub fn assert_smoke_passes(options: &[&str], runs: usize) {
    let rig = rig::available();
    if let Err(reason) = &rig {
        skip(&format!("nodes are only killed and paused: {reason}"));
    } else if let Err(reason) = rig::faultdisk::available() {
        skip(&format!("disks do not fail: {reason}"));
    }
    let printed = run_exclusive(&[&["smoke", "--minutes", "30"], options].concat());
    let count = |unit| total(&printed, unit);
    assert_eq!((count("of them failed"), count("violations")), (0, 0));
    assert!(
        count("of refs)") > 0 && count("reads back") > 0,
        "{printed}"
    );
    if rig.is_ok() {
        assert_eq!(count("runs of"), runs, "{printed}");
    }
}

/// Asserts that `chaos drill` with these options passes `cases` cases.
pub fn assert_drills_pass(options: &[&str], cases: usize) {
    let bst = || builds::available().map_err(|reason| format!("{reason:#}"));
    if let Err(reason) = rig::available().and_then(|()| bst()) {
        return skip(&reason);
    }
    let printed = run_exclusive(&[&["drill"], options].concat());
    assert_eq!(total(&printed, "cases passed in"), cases, "{printed}");
}

/// Runs `chaos` while no trial runs, because its limits on outage duration are sensitive to load.
fn run_exclusive(arguments: &[&str]) -> String {
    let _slots = slots::all();
    let (passed, printed) = run(arguments);
    assert!(passed, "{printed}");
    super::trial::print(&printed);
    printed
}

/// Returns the number before the last occurrence of `unit`, which is in the totals.
fn total(printed: &str, unit: &str) -> usize {
    let before = printed.rsplit_once(unit).map(|(before, _)| before);
    let number = before.and_then(|before| before.split_whitespace().last());
    let number = number.map(|number| number.trim_start_matches('('));
    number
        .and_then(|number| number.parse().ok())
        .unwrap_or_else(|| panic!("no number of {unit:?} in {printed}"))
}
