//! Many real nodes on one machine: the CPU time of calls, and the latency of pushes
//! during a join, a loss, a restart and a drain. All blobs are read after each change.
//!
//! `WEIR_NODES` sets the number of nodes. The default is 15.

use std::{thread, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    harness::{fleet::Fleet, random},
    workloads::{client::BlockingClient, load::content::Digest},
};

use super::servers::Weir;
use crate::common::{
    launcher::Cluster,
    pushes::{cores, measure, print_header},
};

/// Number of calls of each kind, which is also the number of blobs and refs.
const CALLS: usize = 2_000;
const BLOB_BYTES: usize = 64 << 10;
const IDLE: Duration = Duration::from_secs(10);

/// A change of the cluster, with its name.
type Change = (&'static str, fn(&mut Fleet) -> Result<()>);

const CHANGES: [Change; 4] = [
    ("a join", |fleet| fleet.add("b").map(drop)),
    ("a loss", |fleet| {
        fleet.kill(1);
        fleet.remove_dead(1)
    }),
    ("a restart", |fleet| {
        fleet.stop(2).and_then(|()| fleet.start_all(&[2]))
    }),
    ("a drain", |fleet| {
        fleet.drain(3).and_then(|()| fleet.remove(3))
    }),
];

pub(super) fn run(weir: Weir<'_>) -> Result<()> {
    let nodes = std::env::var("WEIR_NODES").map_or(Ok(15), |nodes| nodes.parse())?;
    let mut options = Weir { tls: false, ..weir }.options(nodes);
    options.cluster.push(format!("initial_nodes={nodes}"));
    let fleet = &mut Cluster::start(weir.trial, options)?.fleet;
    fleet.wait_settled()?;
    let mut client = BlockingClient::of(fleet.node(0))?;
    let blobs = measure_calls(fleet, &client)?;
    print_header();
    for (name, change) in CHANGES {
        client = measure(client, blobs[0], &format!("during {name}"), || {
            change(fleet)?;
            fleet.wait_settled()
        })?;
        client.read_all(&blobs)?;
    }
    Ok(())
}

/// Prints the CPU time of all nodes for each kind of call, and returns the uploaded blobs.
fn measure_calls(fleet: &Fleet, client: &BlockingClient) -> Result<Vec<Digest>> {
    let (idle, _) = cores(fleet, || {
        thread::sleep(IDLE);
        Ok(())
    })?;
    println!(
        "idle: {:.2} % of a core a node",
        idle * 100.0 / fleet.nodes().len() as f64
    );
    let cost = |name: &str, call: &dyn Fn(usize) -> Result<()>| {
        let (busy, took) = cores(fleet, || (0..CALLS).try_for_each(call))?;
        println!(
            "{name}: {:.2} ms",
            (busy - idle) * took.as_secs_f64() * 1e3 / CALLS as f64
        );
        anyhow::Ok(())
    };
    let content = |number| random::bytes(number as u64, BLOB_BYTES);
    let uri = |number| format!("urn:scale:{number}");
    let blobs: Vec<_> = (0..CALLS)
        .map(|number| Digest::of(&content(number)))
        .collect();
    cost("upload", &|number| {
        Ok(client.upload(content(number).into()).map(drop)?)
    })?;
    cost("FindMissing of 200", &|_| {
        ensure!(client.find_missing(&blobs[..200])?.is_empty());
        Ok(())
    })?;
    cost("push", &|number| {
        Ok(client.push(&uri(number), blobs[number])?)
    })?;
    cost("fetch", &|number| {
        Ok(client.fetch(&uri(number)).map(drop)?)
    })?;
    Ok(blobs)
}
