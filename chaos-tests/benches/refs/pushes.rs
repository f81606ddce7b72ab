//! Benchmark of pushes and starts in a cluster with many refs. Three nodes, and later a fourth, run
//! as separate processes on this machine.
//!
//! Pushes are sent at a steady rate, so the table shows delays, not the capacity of the machine.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use futures::{TryStreamExt, stream};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options, PREPARED_BLOB, prepared_uri, row},
        runtime::single_threaded,
        wait::until,
    },
    workloads::{
        client::BlockingClient,
        load::{connection::Connection, content::Digest},
        requests,
    },
};

use super::{SNAPSHOT_ENTRIES, memory_mib, timed};
use crate::common::pushes::{KEEP_ALL, cores, measure, print_header};

/// Duration of each measurement that does not end with an event.
const MEASUREMENT_TIME: Duration = Duration::from_secs(20);

/// Timeout for a node to join and receive all refs.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3_600);

pub(super) fn run(trial: &Trial, refs: usize) -> Result<()> {
    let mut options = Options {
        nodes: 1,
        refs,
        ..Options::plain()
    };
    options
        .settings
        .push(format!("raft.snapshot_entries={SNAPSHOT_ENTRIES}"));
    let mut fleet = Fleet::on_loopback(trial, options)?;
    println!("{refs} refs, in {} MiB at most", memory_mib(&fleet)?);
    measure_starts(&mut fleet)?;
    for _ in 0..2 {
        println!("a node joined in {:.1?}", timed(|| join(&mut fleet))?.0);
    }
    measure_pushes(&mut fleet)?;
    println!("memory of a node: {} MiB at most", memory_mib(&fleet)?);
    Ok(())
}

/// Prints how long the first node takes to serve again after a stop, a kill and a power cut.
fn measure_starts(fleet: &mut Fleet) -> Result<()> {
    let start = |fleet: &mut Fleet, after: &str| {
        let (refs, blob) = timed(|| {
            let served = time_until_serving(fleet, 0)?;
            fleet.wait_prepared_refs(0).map(|()| served)
        })?;
        println!("after {after}: first blob in {blob:.2?}, refs in {refs:.2?}");
        anyhow::Ok(())
    };
    fleet.stop(0)?;
    start(fleet, "a stop")?;
    fleet.kill(0);
    start(fleet, "a kill")?;
    fleet.kill(0);
    // The marker of the applied state ends in the boot ID, so changing it simulates a reboot.
    for entry in fs::read_dir(fleet.node(0).data().join("state"))? {
        let marker = entry?.path();
        if marker.is_file() {
            fs::write(&marker, fs::read_to_string(&marker)? + "-another")?;
        }
    }
    start(fleet, "a power cut")
}

/// Prints the latency of pushes through the second node during background work on the refs.
fn measure_pushes(fleet: &mut Fleet) -> Result<()> {
    print_header();
    let digest = Digest::of(&PREPARED_BLOB);
    let wait = || {
        thread::sleep(MEASUREMENT_TIME);
        Ok(())
    };
    let pusher = BlockingClient::of(fleet.node(1))?;
    let (quiet, _) = cores(fleet, wait)?;
    let pusher = measure(pusher, digest, "quiet", wait)?;
    fleet.set_retention(KEEP_ALL)?;
    // This is measured without pushes, because their cost varies by more than a pass costs.
    let (busy, _) = cores(fleet, wait)?;
    let pusher = measure(pusher, digest, "during a retention pass", wait)?;
    fleet.set_retention("# no rules")?;
    let pusher = measure(pusher, digest, "while a fourth node joins", || {
        join(fleet).map(drop)
    })?;
    fleet.stop(2)?;
    let pusher = measure(pusher, digest, "while a node starts again", || {
        fleet.start_node(2)?;
        wait()
    })?;
    push_until_snapshot(fleet)?;
    measure(pusher, digest, "while snapshots are written", || {
        // With very many refs, the next snapshot is due before the previous one has finished.
        let end = Instant::now() + 3 * MEASUREMENT_TIME;
        until("the snapshots", JOIN_TIMEOUT, || {
            Ok((!is_writing_refs(fleet) || Instant::now() > end).then_some(()))
        })
    })?;
    println!(
        "a retention pass takes {:.1} % of a core, over all nodes",
        (busy - quiet) * 100.0
    );
    Ok(())
}

/// Adds a node, and waits until it has caught up.
fn join(fleet: &mut Fleet) -> Result<usize> {
    let node = fleet.make()?;
    fleet.join(node)?;
    fleet.start_node(node)?;
    wait_active(fleet, node)?;
    Ok(node)
}

/// Waits until a node has caught up and reports itself as an active member.
fn wait_active(fleet: &mut Fleet, node: usize) -> Result<()> {
    // Wait for the refs first, because each status query starts a process.
    fleet.wait_prepared_refs(node)?;
    let name = fleet.node(node).name.clone();
    until(format!("{name} to be active"), JOIN_TIMEOUT, || {
        fleet.ensure_running(node)?;
        let is_active = fleet.status(node).is_ok_and(|status| {
            row(&status, &name)["state"] == "active" && !status["leader"].is_null()
        });
        Ok(is_active.then_some(()))
    })
}

/// Starts a node, and returns the time until it serves a blob.
fn time_until_serving(fleet: &mut Fleet, node: usize) -> Result<Duration> {
    let digest = Digest::of(&PREPARED_BLOB);
    let began = Instant::now();
    fleet.start_node(node)?;
    until("a blob", JOIN_TIMEOUT, || {
        fleet.ensure_running(node)?;
        Ok(BlockingClient::of(fleet.node(node))?.read(digest).ok())
    })?;
    Ok(began.elapsed())
}

/// Pushes quickly until a node begins a snapshot.
fn push_until_snapshot(fleet: &Fleet) -> Result<()> {
    single_threaded()?.block_on(async {
        let node = Connection::at(0, &fleet.node(0).client, JOIN_TIMEOUT)?;
        let numbers = (0..).take_while(|_| !is_writing_refs(fleet));
        let pushes = stream::iter(numbers.map(Ok)).try_for_each_concurrent(16, |number| {
            node.push_blob(requests::push(
                &[prepared_uri(number)],
                Digest::of(&PREPARED_BLOB),
            ))
        });
        Ok(pushes.await?)
    })
}

/// Returns whether any node is writing a snapshot or a table of its refs.
fn is_writing_refs(fleet: &Fleet) -> bool {
    let list = |dir| {
        fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let directories = fleet.nodes().iter().map(|node| node.data());
    let directories =
        directories.flat_map(|data| list(data.join("state")).chain([data.join("raft/snapshots")]));
    directories
        .flat_map(list)
        .any(|file| file.extension().is_some_and(|end| end == "temporary"))
}
