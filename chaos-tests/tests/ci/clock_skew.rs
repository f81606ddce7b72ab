//! Nodes whose clocks are wrong.
//!
//! Protects: such nodes reach each other over TLS, and purges select by cluster time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{documents, in_a_testbed, run_weir, sample},
        wait::{eventually, until},
    },
    workloads::{client::BlockingClient, load::content::Digest},
};
use weir_proto::reapi::ActionResult;

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(200);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn a_node_whose_clock_is_decades_off_talks_to_its_peers() {
    let options = Options {
        nodes: 2,
        clocks: true,
        ..Options::default()
    };
    in_a_testbed("wrong-clock", TIMEOUT, options, |fleet| {
        let _network = fleet.enter()?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() as i64;
        for (seed, offset) in [(1, 600 - now), (2, 100 * 365 * 86_400)] {
            fleet.stop(1)?;
            fleet.step_clock(1, offset)?;
            fleet.start_node(1)?;
            // An upload needs both nodes, so each has to call the other.
            for number in [0, 1] {
                until("an upload to reach both nodes", STEP_TIMEOUT, || {
                    let client = BlockingClient::of(fleet.node(number)).ok();
                    let blob = sample(10 * seed + number as u64, 1_000);
                    Ok(client.and_then(|client| client.upload(blob).ok()))
                })?;
            }
        }
        Ok(())
    });
}

#[test]
fn a_purge_by_time_depends_on_no_clock_of_a_writer_or_of_the_operator() {
    Trial::run("purge-wrong-clock", TIMEOUT, |trial| {
        let options = Options {
            clocks: true,
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        // Commands use the real time, which is then ahead of the cluster's time.
        for (node, hours) in [(0, -3), (1, -3), (2, -6)] {
            fleet.step_clock(node, hours * 3_600)?;
        }
        let names = ["first", "second", "third"];
        let action = |name: &str| Digest::of(name.as_bytes());
        eventually(
            "all nodes to timestamp writes with cluster time",
            STEP_TIMEOUT,
            || {
                for (node, name) in names.iter().enumerate() {
                    let client = BlockingClient::of(fleet.node(node))?;
                    client.store_result(action(name), ActionResult::default())?;
                    client.put_value(name, sample(1, 100))?;
                }
                let window = ["ac", "show", "--since", "1h", "--until", "0s"];
                let listed = documents(&fleet, &window)?;
                ensure!(listed.len() == 2 * names.len(), "{listed:?}");
                Ok(())
            },
        )?;

        let client = BlockingClient::of(fleet.node(0))?;
        let served = || -> anyhow::Result<usize> {
            let mut count = 0;
            for name in names {
                count += usize::from(client.result(action(name))?.is_some());
                count += usize::from(client.get_value(name).is_ok());
            }
            Ok(count)
        };
        run_weir(&fleet, 0, &["ac", "purge", "--until", "1h", "--yes"])?;
        ensure!(served()? == 6, "a purge of old writes removed new ones");
        run_weir(&fleet, 0, &["ac", "purge", "--since", "1h", "--yes"])?;
        ensure!(served()? == 0, "a purge has missed recent writes");

        client.push("urn:recent", client.upload(sample(2, 100))?)?;
        run_weir(&fleet, 0, &["ref", "rm", "--since", "1h"])?;
        ensure!(
            fleet.refs(0)?.is_empty(),
            "a removal has missed a recent push"
        );
        Ok(())
    });
}
