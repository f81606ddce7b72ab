//! Rolling upgrades from the last release to this version, and rollbacks, under real builds.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{fleet::Options, last_release, program, wait::until},
    workloads::busy_cluster::{BUILD_LIMIT, BusyCluster},
};

/// Timeout of a trial, which builds a binary and starts nine nodes one after the other.
const TIMEOUT: Duration = Duration::from_secs(2_400);

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for the nodes to compare their copies after one of them has started.
const SAFE_TO_STOP_TIMEOUT: Duration = Duration::from_secs(120);

const NODES: [usize; 3] = [0, 1, 2];

/// Upgrades a node as an operator does: waits until `weir status` reports it as safe to stop, and
/// restarts it with another binary.
fn restart_with(cluster: &mut BusyCluster, number: usize, weir: Option<&Path>) -> Result<()> {
    let name = cluster.fleet.node(number).name.clone();
    until(
        format!("{name} to be safe to stop"),
        SAFE_TO_STOP_TIMEOUT,
        || {
            let status = cluster.fleet.status(number)?;
            let safe = status["safe_to_stop"].as_array().context("no list")?;
            Ok(safe.iter().any(|one| *one == *name).then_some(()))
        },
    )?;
    let client = cluster.client(number);
    cluster.gate.close(&client, BUILD_LIMIT)?;
    cluster.fleet.stop(number)?;
    cluster.fleet.set_program(number, weir);
    cluster.fleet.start_all(&[number])?;
    cluster.gate.open(&client);
    Ok(())
}

/// Runs a command on the machine of the first node.
fn weir(cluster: &BusyCluster, words: &[&str]) -> Result<String> {
    let admin = cluster.fleet.node(0).admin.clone();
    cluster
        .fleet
        .weir(0, &[words, &["--node", &admin]].concat(), COMMAND_TIMEOUT)
}

/// Upgrades, rolls back and upgrades again from the real binary of the last release. The artifacts
/// that were built and pinned on that release are pulled at the end.
#[test]
fn builds_continue_through_an_upgrade_from_the_last_release_and_a_rollback() {
    Trial::run("upgrade-release", TIMEOUT, |trial| {
        let present = program::weir(trial)?;
        let options = Options {
            program: Some(last_release::program(trial)?),
            ..Options::plain()
        };
        let mut cluster = BusyCluster::start_with(trial, options)?;
        weir(
            &cluster,
            &["ref", "pin", "--element", "app.bst", "--note", "a release"],
        )?;
        let version = |cluster: &BusyCluster| {
            anyhow::Ok(cluster.fleet.status(0)?["cluster_version"].as_u64())
        };
        let released = version(&cluster)?;

        for (step, program) in [
            ("upgrade", Some(&*present)),
            ("roll back", None),
            ("upgrade again", Some(&*present)),
        ] {
            trial.step(step);
            for number in NODES {
                restart_with(&mut cluster, number, program)?;
                cluster.builds.more(1, BUILD_LIMIT)?;
            }
            ensure!(
                version(&cluster)? == released,
                "the cluster version has changed"
            );
        }
        weir(&cluster, &["finalize"])?;
        cluster.builds.more(1, BUILD_LIMIT)?;
        let pinned = weir(&cluster, &["ref", "show", "--pinned"])?;
        ensure!(pinned.contains("a release"), "{pinned}");

        // The old binary is rejected only if this version raises the cluster version.
        if version(&cluster)? != released {
            check_old_binary_is_rejected(&mut cluster, &present)?;
        }
        cluster.finish()
    });
}

/// Checks that the fleet's original binary fails to start, and restarts the node with `newer`.
fn check_old_binary_is_rejected(cluster: &mut BusyCluster, newer: &Path) -> Result<()> {
    let client = cluster.client(1);
    cluster.gate.close(&client, BUILD_LIMIT)?;
    cluster.fleet.stop(1)?;
    cluster.fleet.set_program(1, None);
    let log = cluster.fleet.start_rejected(1)?;
    ensure!(log.contains("start a newer one"), "{log}");
    cluster.fleet.set_program(1, Some(newer));
    cluster.fleet.start_all(&[1])?;
    cluster.gate.open(&client);
    Ok(())
}
