//! Protects: requests and connections leave nothing behind in a node's memory.

mod long {
    use std::{ops::Range, time::Duration};

    use anyhow::{Context, Result, ensure};
    use weir_chaos_tests::{
        Trial,
        checkers::invariants::heap,
        harness::{
            fleet::{Fleet, Node, Options},
            support::sample,
            wait::{eventually, until},
        },
        workloads::{client::BlockingClient, load::content::Digest},
    };

    const TIMEOUT: Duration = Duration::from_secs(1_800);

    /// Time in which a node must free what a closed connection used.
    const FREE_TIMEOUT: Duration = Duration::from_secs(30);

    /// The rounds of the warm-up and of the measurement. The log of a build lists 2,000 misses.
    const ROUNDS: u64 = 2_100;
    const CONNECTIONS_PER_ROUND: u64 = 4;

    /// A leak of 64 bytes for each connection is twice this, and one for each request is more.
    const ALLOWANCE: u64 = 32 * ROUNDS * CONNECTIONS_PER_ROUND;

    #[test]
    #[ignore = "long"]
    fn the_heap_does_not_grow_with_requests_or_reconnections() {
        Trial::run("leaks", TIMEOUT, |trial| {
            let mut options = Options::plain();
            options.settings.push(heap::LOG_SETTING.into());
            let mut fleet = Fleet::on_loopback(trial, options)?;
            fleet.wait_settled()?;
            let follower = (fleet.wait_leader()? + 1) % 3;
            let client = BlockingClient::of(fleet.node(follower))?;
            client.push("urn:leaks", client.upload(sample(0, 1_000))?)?;

            reconnect(&fleet, follower, 0..ROUNDS)?;
            let before = fleet.nodes().iter().map(next_sample);
            let before = before.collect::<Result<Vec<_>>>()?;
            reconnect(&fleet, follower, ROUNDS..2 * ROUNDS)?;
            for (node, before) in fleet.nodes().iter().zip(before) {
                eventually(
                    format!("{} to free memory", node.name),
                    FREE_TIMEOUT,
                    || {
                        let after = next_sample(node)?;
                        trial.step(format!("{}: from {before} to {after} bytes", node.name));
                        heap::check_growth(before, after, ALLOWANCE)
                    },
                )?;
            }
            Ok(())
        });
    }

    /// Sends requests that store nothing new, over new connections. Some involve the other nodes,
    /// and each miss has its own key.
    fn reconnect(fleet: &Fleet, node: usize, rounds: Range<u64>) -> Result<()> {
        for number in rounds {
            for _ in 1..CONNECTIONS_PER_ROUND {
                fleet.get(node, "/readyz")?;
            }
            let client = BlockingClient::of(fleet.node(node))?;
            let absent = Digest::of(&number.to_le_bytes());
            client.download(client.fetch("urn:leaks")?)?;
            ensure!(client.find_missing(&[absent])? == [absent]);
            ensure!(client.result(absent)?.is_none());
        }
        Ok(())
    }

    /// Waits for a node to log its live bytes, and returns them.
    fn next_sample(node: &Node) -> Result<u64> {
        let known = heap::samples(&node.log())?.len();
        until("a sample of the heap", FREE_TIMEOUT, || {
            Ok(heap::samples(&node.log())?.get(known).copied())
        })
        .context("only a build with debug assertions counts its heap")
    }
}
