//! `kill -9` of nodes in a cluster of three.
//!
//! Protects: the survivors of a killed leader serve every acknowledged push and accept new ones; the
//! killed node catches up; and nothing is lost when all nodes are killed.

use std::{ops::Range, time::Duration};

use anyhow::{Result, ensure};
use bytes::Bytes;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::sample,
        wait::eventually,
    },
    workloads::client::BlockingClient,
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const ALL: [usize; 3] = [0, 1, 2];

#[test]
fn acknowledged_pushes_survive_the_kill_of_the_leader_and_of_all_nodes() {
    Trial::run("failover", TIMEOUT, |trial| {
        // This test also runs under qemu-user, where a node cannot recognise its local operator.
        let options = Options {
            open: true,
            ..Options::plain()
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let leader = fleet.wait_leader()?;
        push(&fleet, leader, 0..5)?;

        fleet.kill(leader);
        let survivors = [(leader + 1) % 3, (leader + 2) % 3];
        push(&fleet, survivors[0], 5..10)?;
        pull(&fleet, survivors[1], 0..10)?;

        fleet.start_all(&[leader])?;
        pull(&fleet, leader, 0..10)?;

        fleet.kill_all(&ALL)?;
        fleet.start_all(&ALL)?;
        ALL.into_iter()
            .try_for_each(|node| pull(&fleet, node, 0..10))
    });
}

/// Returns the URI and the blob of a ref. The first blob is large enough for its own file.
fn content(number: u64) -> (String, Bytes) {
    let len = if number == 0 { 2 << 20 } else { 10_000 };
    (format!("urn:failover:{number}"), sample(number, len))
}

/// Pushes these refs through a node. Retries, since there may be no leader yet.
fn push(fleet: &Fleet, node: usize, numbers: Range<u64>) -> Result<()> {
    let client = BlockingClient::of(fleet.node(node))?;
    numbers.map(content).try_for_each(|(uri, blob)| {
        eventually(format!("a push of {uri}"), STEP_TIMEOUT, || {
            Ok(client.push(&uri, client.upload(blob.clone())?)?)
        })
    })
}

fn pull(fleet: &Fleet, node: usize, numbers: Range<u64>) -> Result<()> {
    let client = BlockingClient::of(fleet.node(node))?;
    for (uri, blob) in numbers.map(content) {
        let pulled = eventually(format!("a pull of {uri}"), STEP_TIMEOUT, || {
            client.read(client.fetch(&uri)?)
        })?;
        ensure!(pulled == blob, "{uri} has the wrong content");
    }
    Ok(())
}
