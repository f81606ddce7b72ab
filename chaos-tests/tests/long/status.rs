//! The output of `weir status`, compared with the actual state of the nodes.
//!
//! Protects: a script can wait on `under_replicated`, and a node that is reported as safe to stop
//! can be stopped.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options, row},
        support::{run_weir, sample},
        wait::until,
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

const TIMEOUT: Duration = Duration::from_secs(300);

#[test]
fn under_replicated_is_zero_only_when_the_copies_of_a_removed_node_are_restored() {
    const BLOBS: u64 = 40;
    Trial::run("status-after-removal", TIMEOUT, |trial| {
        let settings = ["initial_nodes=5", "replicas=2", "write_quorum=2"];
        let options = Options {
            nodes: 5,
            cluster: settings.map(String::from).to_vec(),
            ..Options::plain()
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let client = BlockingClient::of(fleet.node(0))?;
        let blobs = (0..BLOBS).map(|seed| client.upload(sample(seed, 1_100_000)));
        let blobs: Vec<Digest> = blobs.collect::<Result<_, _>>()?;
        // Slow down repair, so that the status is observed while copies are missing.
        fleet.set("repair.rate=1MiB")?;
        fleet.kill(4);
        fleet.wait_other_leader(4)?;
        fleet.remove_dead(4)?;

        let copies = |status: &Value| -> u64 {
            let rows = status["nodes"].as_array().into_iter().flatten();
            rows.filter_map(|row| row["blobs"].as_u64()).sum()
        };
        until("under_replicated to be 0", TIMEOUT, || {
            if fleet.status(0)?["under_replicated"] == 0 {
                return Ok(Some(()));
            }
            let text = run_weir(&fleet, 0, &["status"])?;
            ensure!(!text.contains(" 0 B left"), "{text}");
            Ok(None)
        })?;
        let status = fleet.status(0)?;
        ensure!(copies(&status) >= 2 * BLOBS, "{status}");
        fleet.kill(3);
        client.read_all(&blobs)
    });
}

#[test]
fn the_large_node_is_not_safe_to_stop_when_the_small_ones_have_evicted() {
    const BLOB_BYTES: usize = 200_000;
    Trial::run("status-unequal-volumes", TIMEOUT, |trial| {
        let options = Options {
            nodes: 0,
            settings: vec!["store.segment_bytes=1048576".into()],
            cluster: vec!["initial_nodes=3".into(), "lease=5s".into()],
            may_fill: true,
            ..Options::plain()
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        for capacity in ["120MiB", "12MiB", "12MiB"] {
            let number = fleet.make()?;
            set_capacity(&fleet, number, capacity)?;
            match number {
                0 => fleet.init(number)?,
                _ => fleet.join(number)?,
            }
            fleet.start_node(number)?;
            fleet.wait_leader()?;
        }
        fleet.wait_members()?;

        // Uploads are rejected while the small nodes are full of leased blobs.
        let client = BlockingClient::of(fleet.node(0))?;
        let mut blobs = Vec::new();
        for seed in 0..80 {
            let upload = || Ok(client.upload(sample(seed, BLOB_BYTES)).ok());
            blobs.push(until("free space for an upload", TIMEOUT, upload)?);
        }
        let status = fleet.wait_status(1, "evictions on both small nodes", |status| {
            let evicted = |name| row(status, name)["usage"]["evicted_blobs"].as_u64() > Some(0);
            evicted("n2") && evicted("n3")
        })?;
        let safe = status["safe_to_stop"].to_string();
        ensure!(!safe.contains("n1"), "{status}");
        let text = run_weir(&fleet, 1, &["status"])?;
        ensure!(text.starts_with("weir  degraded"), "{text}");
        ensure!(
            text.contains("n1 keeps what is evicted on n2, n3"),
            "{text}"
        );

        fleet.scrub(1)?;
        fleet.wait_status(1, "declined blobs, and none missing", |status| {
            let repair = &row(status, "n2")["repair"];
            repair["declined_blobs"].as_u64() > Some(0) && repair["lacking_blobs"] == 0
        })?;
        client.read_all(&blobs)
    });
}

fn set_capacity(fleet: &Fleet, number: usize, capacity: &str) -> Result<()> {
    let file = fleet.node(number).config();
    let replace = |line: &str| {
        if line.starts_with("capacity = ") {
            format!("capacity = {capacity:?}\n")
        } else {
            format!("{line}\n")
        }
    };
    let text: String = fs::read_to_string(&file)?.lines().map(replace).collect();
    Ok(fs::write(file, text)?)
}
