//! A short selection of chaos scenarios and drills. `long::exclusive::chaos` has the full ones.

use weir_chaos_tests::harness::{
    chaos_program::{assert_drills_pass, assert_smoke_passes},
    routes::Route,
    skip::skip,
};

/// One fault each of processes, disks and the network, on three nodes under all workloads.
const SCENARIOS: [&str; 3] = ["kill-leader-available", "power-cut-all", "isolate"];

#[test]
fn guarantees_hold_through_a_killed_leader_a_power_cut_and_a_partition() {
    // Scenarios run one at a time, because three unoptimised nodes under load need about a core.
    let options = ["--only", &SCENARIOS.join(","), "--at-once", "1"];
    assert_smoke_passes(&options, SCENARIOS.len());
}

#[test]
fn builds_survive_a_frozen_disk() {
    assert_drills_pass(&["--only", "frozen-disk"], 1);
}

/// `chaos drill --routes` in the long suite has every route and event.
#[test]
fn builds_survive_the_loss_of_their_node_on_each_kind_of_route() {
    for (route, event) in [
        (Route::Dns, "kill-pull"),
        (Route::WeirProxy, "silent-pull"),
        (Route::Haproxy, "silent-push"),
    ] {
        if let Err(missing) = route.required_program() {
            skip(&missing.to_string());
            continue;
        }
        let route = route.to_string();
        let options = ["--routes", &route, "--events", event, "--clients", "bst"];
        assert_drills_pass(&options, 1);
    }
}
