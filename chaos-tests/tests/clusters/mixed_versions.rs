//! A cluster that mixes this version with the real program of the last release.
//!
//! Protects: each version is elected by the other, replicates pushes to it and sends it a snapshot.
//! Repair and the verification of copies work between them. Nodes return to the last release with
//! the log and the pins that this version wrote, and each node serves as soon as it has restarted.

use std::{fs, ops::Range, path::Path, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options, row},
        last_release, program,
        support::{ensure_contains, run_weir, sample},
        wait::{eventually, until},
    },
    workloads::client::BlockingClient,
};

/// Timeout of the trial. It includes building the last release, unless an earlier test has done so.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(2_400);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const LEADER: usize = 0;
const VOTER: usize = 1;
const LAGGING: usize = 2;

/// Number of pushes that a node misses. With a snapshot every 10 entries, a leader retains at most
/// 80.
const MISSED_PUSHES: u64 = 120;

mod slow {
    use super::*;

    /// Upgrades three nodes one by one, and rolls them back. On each way, one version leads the other.
    #[test]
    #[ignore = "slow"]
    fn a_rolling_upgrade_from_the_last_release_and_a_rollback_lose_nothing() {
        Trial::run("mixed-versions", TRIAL_TIMEOUT, |trial| {
            let old = last_release::program(trial)?;
            let new = program::weir(trial)?;
            ensure!(
                fs::read(&old)? != fs::read(&new)?,
                "the programs are the same"
            );
            let mut options = Options {
                program: Some(old.clone()),
                ..Options::plain()
            };
            options.settings.push("raft.snapshot_entries=10".into());
            let mut fleet = Fleet::on_loopback(trial, options)?;
            push(&fleet, LEADER, 0..1)?;
            pin(&fleet, "before-the-upgrade")?;

            trial.step("the last release leads this version");
            let pushed = restart_with(&mut fleet, &[VOTER, LAGGING], &new, 1)?;
            let pushed = lead(&mut fleet, pushed)?;

            trial.step("all nodes are upgraded");
            let pushed = restart_with(&mut fleet, &[LEADER], &new, pushed)?;
            pin(&fleet, "after-the-upgrade")?;

            trial.step("this version leads two nodes that were rolled back");
            let pushed = restart_with(&mut fleet, &[VOTER, LAGGING], &old, pushed)?;
            let pushed = lead(&mut fleet, pushed)?;

            trial.step("all nodes are rolled back");
            let pushed = restart_with(&mut fleet, &[LEADER], &old, pushed)?;
            pull(&fleet, LEADER, 0..pushed)?;
            let pins = run_weir(&fleet, LEADER, &["ref", "show", &uri(0)])?;
            ensure_contains(&pins, "before-the-upgrade")?;
            ensure_contains(&pins, "after-the-upgrade")
        });
    }
}

/// Restarts these nodes one by one with another program. Each must then serve a ref that was pushed
/// while it was down. The refs are numbered from `first`. Returns the next unused number.
fn restart_with(fleet: &mut Fleet, nodes: &[usize], weir: &Path, first: u64) -> Result<u64> {
    for (number, &node) in (first..).zip(nodes) {
        fleet.stop(node)?;
        push(fleet, (node + 1) % 3, number..number + 1)?;
        fleet.set_program(node, Some(weir));
        fleet.start_all(&[node])?;
        pull(fleet, node, number..number + 1)?;
    }
    Ok(first + nodes.len() as u64)
}

fn pin(fleet: &Fleet, name: &str) -> Result<()> {
    run_weir(fleet, LEADER, &["ref", "pin", &uri(0), "--name", name]).map(drop)
}

/// Takes [`LEADER`] through an election, pushes, a snapshot and a restart. The refs that it pushes
/// are numbered from `first`. Returns the next unused number.
fn lead(fleet: &mut Fleet, first: u64) -> Result<u64> {
    // The voter misses a push, so it cannot win the election between the two nodes that remain.
    fleet.stop(VOTER)?;
    push(fleet, LEADER, first..first + 1)?;
    fleet.kill_all(&[LEADER, LAGGING])?;
    fleet.start_all(&[LEADER, VOTER])?;
    let leader = fleet.wait_leader()?;
    ensure!(leader == LEADER, "node {leader} won with an outdated log");

    let end = first + 1 + MISSED_PUSHES;
    push(fleet, VOTER, first + 1..end)?;
    let snapshots = |fleet: &Fleet| count_logged(fleet, LAGGING, "installed a snapshot");
    let before = snapshots(fleet)?;
    fleet.start_all(&[LAGGING])?;
    until("a snapshot to be installed", STEP_TIMEOUT, || {
        Ok((snapshots(fleet)? > before).then_some(()))
    })?;
    // Each push has a blob, so the node has missed enough of them to start a refill.
    let names = [LAGGING, LEADER].map(|node| &fleet.node(node).name);
    fleet.wait_status(LAGGING, "its blobs repaired", |status| {
        let [own, leaders] = names.map(|name| row(status, name)["blobs"].as_u64());
        own >= Some(end) && own == leaders
    })?;
    pull(fleet, LAGGING, 0..end)?;
    verify_copies(fleet, end)?;

    fleet.stop(LEADER)?;
    push(fleet, LAGGING, end..end + 1)?;
    fleet.start_all(&[LEADER])?;
    pull(fleet, LEADER, end..end + 1)?;
    Ok(end + 1)
}

/// Has [`LEADER`] read all three copies of every ref, of which two are on the other version.
fn verify_copies(fleet: &Fleet, refs: u64) -> Result<()> {
    eventually("three intact copies of each ref", STEP_TIMEOUT, || {
        let printed = run_weir(fleet, LEADER, &["ref", "verify", "urn:mixed:*", "--read"])?;
        let summary = format!("{refs} refs are intact; the fewest copies on the nodes are 3");
        ensure_contains(&printed, &summary)
    })
}

fn count_logged(fleet: &Fleet, node: usize, text: &str) -> Result<usize> {
    let log = fs::read_to_string(fleet.node(node).log())?;
    Ok(log.matches(text).count())
}

fn uri(number: u64) -> String {
    format!("urn:mixed:{number}")
}

fn push(fleet: &Fleet, node: usize, mut numbers: Range<u64>) -> Result<()> {
    let client = BlockingClient::of(fleet.node(node))?;
    numbers.try_for_each(|number| {
        eventually(format!("push {number}"), STEP_TIMEOUT, || {
            Ok(client.push(&uri(number), client.upload(sample(number, 100))?)?)
        })
    })
}

fn pull(fleet: &Fleet, node: usize, numbers: Range<u64>) -> Result<()> {
    let client = BlockingClient::of(fleet.node(node))?;
    for number in numbers {
        let blob = eventually(format!("pull {number}"), STEP_TIMEOUT, || {
            client.read(client.fetch(&uri(number))?)
        })?;
        ensure!(blob == sample(number, 100), "ref {number} has changed");
    }
    Ok(())
}
