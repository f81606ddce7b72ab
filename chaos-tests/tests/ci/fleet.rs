//! Fleets in a testbed: nodes recover from kills, pauses, power cuts and partitions.

use std::time::Duration;

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    faults::rig::{self, Link},
    harness::{
        fleet::{Fleet, Options},
        support::in_a_testbed,
        wait::until,
    },
};

const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

fn three_nodes() -> Options {
    Options {
        nodes: 3,
        ..Options::default()
    }
}

/// A node keeps serving when its clock jumps by days, and its log shows the new time.
#[test]
fn a_running_node_sees_a_clock_step() {
    let options = Options {
        nodes: 1,
        clocks: true,
        ..Options::default()
    };
    in_a_testbed("fleet-clock", TIMEOUT, options, |fleet| {
        let day = 24 * 3600;
        // Every line of the node's log begins with the date according to its clock.
        let year = |fleet: &Fleet| -> Result<String> {
            let log = std::fs::read_to_string(fleet.node(0).log())?;
            let last = log.lines().last().unwrap_or_default();
            Ok(last.chars().filter(char::is_ascii_digit).take(4).collect())
        };
        let before = year(fleet)?;
        fleet.step_clock(0, 400 * day)?;
        fleet.stop(0)?;
        let after = year(fleet)?;
        ensure!(
            after > before,
            "the log's year went from {before} to {after}"
        );
        fleet.start_node(0)?;
        fleet.wait_serving(0)
    });
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_fleet_survives_kill_pause_cut_and_partition() {
        in_a_testbed("fleet", TIMEOUT, three_nodes(), |fleet| {
            let usage = fleet.usage(0)?;
            ensure!(usage.rss_bytes > 1 << 20 && usage.files > 5, "{usage:?}");
            let leader = fleet.wait_leader()?;
            fleet.kill(leader);
            let next = fleet.wait_other_leader(leader)?;
            fleet.start_node(leader)?;
            fleet.wait_serving(leader)?;

            fleet.pause(next)?;
            let third = fleet.wait_other_leader(next)?;
            fleet.resume(next)?;

            // The leader is isolated from its peers, while clients still reach it.
            let alone = fleet.namespace_number(third)?;
            let others = (1..=3).filter(|namespace| *namespace != alone);
            let cuts = others.flat_map(|namespace| rig::testbed::both(alone, namespace));
            let layer = fleet
                .testbed()?
                .switch()
                .add_layer("alone", cuts.map(|pair| (pair, Link::CUT)));
            until("a leader on the other side", STEP_TIMEOUT, || {
                let other = (third + 1) % 3;
                let status = fleet.status(other)?;
                let leader = status["leader"].as_str().unwrap_or("none").to_owned();
                Ok((leader != "none" && leader != fleet.node(third).name).then_some(()))
            })?;
            fleet.testbed()?.switch().lift(layer);

            fleet.power_cut(&[0, 1, 2], None)?;
            for number in 0..3 {
                fleet.start_node(number)?;
            }
            fleet.wait_all_serving()?;
            fleet.wait_members()?;
            fleet.stop(1)
        });
    }
}
