//! All of `chaos smoke`, and the short selection of `chaos drill`.

use weir_chaos_tests::{
    chaos::{drill::DRILLS, scenario::SMOKE},
    harness::{
        chaos_program::{assert_drills_pass, assert_smoke_passes},
        fleet::clock,
        skip::skip,
    },
};

/// Runs the smoke scenarios, and one more with a new random seed.
#[test]
fn guarantees_hold_in_all_smoke_scenarios() {
    if let Err(reason) = clock::available() {
        skip(&format!("clock faults are skipped: {reason}"));
    }
    let options = ["--at-once", "3", "--fetches-times", "40"];
    assert_smoke_passes(&options, SMOKE.len() + 1);
}

/// Runs one case of each partial failure. No build may fail, the nodes must agree afterwards, and a
/// node that is reported as safe to stop must be safe to stop.
#[test]
fn builds_survive_partial_failures_and_nodes_agree_afterwards() {
    let short = DRILLS.iter().filter_map(|drill| drill.short_case(1));
    assert_drills_pass(&[], short.count());
}
