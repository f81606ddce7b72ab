//! Membership changes under real builds: nodes join, drain, are replaced, and all of them are
//! killed at once.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::fleet::Fleet,
    workloads::busy_cluster::{BUILD_LIMIT, BusyCluster},
};

/// Timeout of a trial, with a margin for an unoptimised binary on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(900);

/// The cluster grows from three nodes to five and shrinks to three. Then one node is replaced, and
/// finally all are killed at once.
#[test]
fn nodes_join_drain_are_replaced_and_all_are_killed() {
    Trial::run("life-members", TIMEOUT, |trial| {
        let mut cluster = BusyCluster::start(trial)?;
        cluster.add("a")?;
        cluster.add("b")?;
        cluster.fleet.wait_settled()?;
        cluster.builds.more(1, BUILD_LIMIT)?;

        for replicas in ["replicas=2", "replicas=3"] {
            cluster.fleet.set(replicas)?;
            cluster.fleet.wait_settled()?;
        }

        for _ in 0..2 {
            let mut old = cluster.fleet.members();
            old.retain(|number| *number < 3);
            let leaver = cluster.pick(&old);
            cluster.leave(leaver)?;
        }
        cluster.fleet.wait_settled()?;
        cluster.builds.more(1, BUILD_LIMIT)?;

        let replaced = cluster.pick(&cluster.fleet.members());
        let before = id(&cluster.fleet, replaced)?;
        cluster.lose(replaced)?;
        cluster.fleet.join(replaced)?;
        cluster.fleet.start_all(&[replaced])?;
        cluster.fleet.wait_settled()?;
        ensure!(
            id(&cluster.fleet, replaced)? != before,
            "the replacement node has the old ID"
        );
        cluster.gate.open(&cluster.client(replaced));

        let members = cluster.fleet.members();
        for number in &members {
            cluster.gate.close(&cluster.client(*number), BUILD_LIMIT)?;
        }
        cluster.fleet.kill_all(&members)?;
        cluster.fleet.start_all(&members)?;
        cluster.fleet.wait_settled()?;
        for number in &members {
            cluster.gate.open(&cluster.client(*number));
        }
        cluster.builds.more(1, BUILD_LIMIT)?;
        cluster.finish()
    });
}

/// Returns the ID that is stored in a node's data directory.
fn id(fleet: &Fleet, number: usize) -> Result<String> {
    let file = fleet.node(number).data().join("node.json");
    let text = std::fs::read(&file).with_context(|| file.display().to_string())?;
    let identity: serde_json::Value = serde_json::from_slice(&text)?;
    Ok(identity["node"].to_string())
}
