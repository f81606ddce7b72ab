//! Protects: requests and connections leave nothing behind in a node's memory.

use std::{ops::Range, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::invariants::heap,
    harness::{
        fleet::{Fleet, Options},
        support::sample,
        wait::{eventually, until},
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

const TIMEOUT: Duration = Duration::from_secs(1_800);

/// Time in which a node must free what a closed connection used.
const FREE_TIMEOUT: Duration = Duration::from_secs(30);

/// A leak of 64 bytes for each connection is twice this, and one for each request is more.
const ALLOWANCE_PER_CONNECTION: u64 = 32;

/// The size of a test. It needs about 8,000 measured connections, so that the allowance exceeds the
/// 100 KiB by which the heap of a young node grows anyway.
struct Load {
    warm_up_rounds: u64,
    measured_rounds: u64,
    /// One of these makes calls that involve the other nodes, and the rest a cheap request.
    connections_per_round: u64,
    /// Number of distinct keys that miss. The log of a build lists up to 2,000.
    keys: u64,
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_heap_does_not_grow_with_requests_or_reconnections() {
        let load = Load {
            warm_up_rounds: 20,
            measured_rounds: 200,
            connections_per_round: 40,
            keys: 10,
        };
        Trial::run("leaks", TIMEOUT, move |trial| check(trial, &load));
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn the_heap_does_not_grow_with_many_calls_and_distinct_misses() {
        let load = Load {
            warm_up_rounds: 2_100,
            measured_rounds: 2_100,
            connections_per_round: 4,
            keys: u64::MAX,
        };
        Trial::run("leaks-calls", TIMEOUT, move |trial| check(trial, &load));
    }
}

/// Compares each node's heap before and after the measured rounds.
fn check(trial: &Trial, load: &Load) -> Result<()> {
    let mut options = Options::plain();
    options.settings.push(heap::LOG_SETTING.into());
    let mut fleet = Fleet::on_loopback(trial, options)?;
    fleet.wait_settled()?;
    let follower = (fleet.wait_leader()? + 1) % 3;
    let client = BlockingClient::of(fleet.node(follower))?;
    client.push("urn:leaks", client.upload(sample(0, 1_000))?)?;

    let start = load.warm_up_rounds;
    reconnect(&fleet, follower, load, 0..start)?;
    let before = next_samples(&fleet)?;
    reconnect(&fleet, follower, load, start..start + load.measured_rounds)?;
    let allowance = ALLOWANCE_PER_CONNECTION * load.measured_rounds * load.connections_per_round;
    eventually("the nodes to free memory", FREE_TIMEOUT, || {
        let after = next_samples(&fleet)?;
        trial.step(format!("from {before:?} to {after:?} bytes"));
        let mut heaps = before.iter().zip(after);
        heaps.try_for_each(|(before, after)| heap::check_growth(*before, after, allowance))
    })
}

/// Sends requests that store nothing new, over new connections.
fn reconnect(fleet: &Fleet, node: usize, load: &Load, rounds: Range<u64>) -> Result<()> {
    for number in rounds {
        for _ in 1..load.connections_per_round {
            fleet.get(node, "/readyz")?;
        }
        let client = BlockingClient::of(fleet.node(node))?;
        let absent = Digest::of(&(number % load.keys).to_le_bytes());
        client.download(client.fetch("urn:leaks")?)?;
        ensure!(client.find_missing(&[absent])? == [absent]);
        ensure!(client.result(absent)?.is_none());
    }
    Ok(())
}

/// Waits for each node to log its live bytes, and returns them.
fn next_samples(fleet: &Fleet) -> Result<Vec<u64>> {
    let samples = || -> Result<Vec<Vec<u64>>> {
        let nodes = fleet.nodes().iter();
        nodes.map(|node| heap::samples(&node.log())).collect()
    };
    let known = samples()?;
    until("a sample of each heap", FREE_TIMEOUT, || {
        let logs = samples()?.into_iter().zip(&known);
        Ok(logs
            .map(|(all, known)| all.get(known.len()).copied())
            .collect())
    })
    .context("only a build with debug assertions counts its heap")
}
