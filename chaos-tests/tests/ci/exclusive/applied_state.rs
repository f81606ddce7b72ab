//! The applied state of a node whose volume runs full. The test races with a timer of sled.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{fleet::Fleet, support::sample},
    workloads::client::BlockingClient,
};

use crate::volumes::{retry, small_volume_options};

/// Timeout that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(400);

/// Interval at which sled writes to disk.
const SLED_FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// sled writes its latest data in the background, up to a second later. If the volume is full by
/// then, sled loses that data. The node must recover without a restart.
#[test]
fn applied_state_lost_on_a_full_volume_is_rebuilt_without_a_restart() {
    Trial::run_exclusive("volume-full-rows", TIMEOUT, |trial| {
        let mut fleet = Fleet::in_testbed(trial, small_volume_options(1))?;
        let _network = fleet.enter()?;
        let client = BlockingClient::of(fleet.node(0))?;
        let digest = client.upload(sample(1, 5_000))?;
        let log = fleet.node(0).log();
        let failed = || -> Result<bool> {
            Ok(fs::read_to_string(&log)?.contains("hit error while writing iobuf"))
        };
        let mut pushed = Vec::new();
        // A row of this size is unlikely to fit into the rest of sled's last block.
        let long = "x".repeat(4000);
        // sled's write races with the filling of the volume, so the test may need several rounds.
        for round in 0.. {
            ensure!(round < 20, "no write of sled failed on the full volume");
            for what in ["short", &long] {
                let uri = format!("urn:test:{round}:{what}");
                client.push(&uri, digest)?;
                pushed.push(uri);
            }
            fleet.fill(0, Some(0))?;
            let began = Instant::now();
            while !failed()? && began.elapsed() < 3 * SLED_FLUSH_INTERVAL {
                thread::sleep(Duration::from_millis(20));
            }
            fleet.remove_ballast(0)?;
            if failed()? {
                break;
            }
        }
        retry("pushes to work again without a restart", || {
            client.push("urn:test:again", digest)
        })?;
        pushed.push("urn:test:again".to_owned());
        for uri in &pushed {
            ensure!(client.fetch(uri)? == digest, "{uri}");
        }
        let log = fs::read_to_string(&log)?;
        ensure!(log.contains("applied state is rebuilt"), "{log}");
        fleet.ensure_running(0)?;
        fleet.wait_members()
    });
}
