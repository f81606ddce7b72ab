//! TLS between nodes whose clocks are wrong.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use weir_chaos_tests::{
    harness::{
        fleet::Options,
        support::{in_a_testbed, sample},
        wait::until,
    },
    workloads::client::BlockingClient,
};

/// Bounds for a hang.
const LIMIT: Duration = Duration::from_secs(200);
const STEP_LIMIT: Duration = Duration::from_secs(30);

#[test]
fn a_node_whose_clock_is_decades_off_talks_to_its_peers() {
    let options = Options {
        nodes: 2,
        clocks: true,
        ..Options::default()
    };
    in_a_testbed("wrong-clock", LIMIT, options, |fleet| {
        let _network = fleet.enter()?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() as i64;
        for (seed, offset) in [(1, 600 - now), (2, 100 * 365 * 86_400)] {
            fleet.stop(1)?;
            fleet.step_clock(1, offset)?;
            fleet.start_node(1)?;
            // An upload needs both nodes, so each has to call the other.
            for number in [0, 1] {
                until("an upload to reach both nodes", STEP_LIMIT, || {
                    let client = BlockingClient::of(fleet.node(number)).ok();
                    let blob = sample(10 * seed + number as u64, 1_000);
                    Ok(client.and_then(|client| client.upload(blob).ok()))
                })?;
            }
        }
        Ok(())
    });
}
