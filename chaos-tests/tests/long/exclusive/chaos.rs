//! All of `chaos smoke`, and the short selection of `chaos drill`.

use weir_chaos_tests::{
    chaos::{drill::DRILLS, scenario::SMOKE},
    harness::{
        chaos_program::{assert_drills_pass, assert_smoke_passes},
        fleet::clock,
        skip::skip,
    },
};

/// One more scenario runs with a fresh seed.
#[test]
fn guarantees_hold_in_all_smoke_scenarios() {
    if let Err(reason) = clock::available() {
        skip(&format!("clocks are left alone: {reason}"));
    }
    let options = ["--at-once", "3", "--fetches-times", "40"];
    assert_smoke_passes(&options, SMOKE.len() + 1);
}

/// In one case of each partial failure no build fails, nodes agree afterwards, and a node that is
/// called safe to stop is.
#[test]
fn builds_survive_partial_failures_and_nodes_agree_afterwards() {
    let short = DRILLS.iter().filter_map(|drill| drill.short_case(1));
    assert_drills_pass(&[], short.count());
}
