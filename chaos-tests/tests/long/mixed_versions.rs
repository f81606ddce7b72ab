//! A cluster that mixes this version with the real program of the last release.
//!
//! Protects: each version is elected by the other, replicates pushes to it and sends it a snapshot.
//! Repair and the verification of copies work between them. Nodes return to the last release with
//! the log that this version wrote.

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

#[test]
fn either_version_leads_the_other_and_sends_it_a_snapshot() {
    Trial::run("mixed-versions", TRIAL_TIMEOUT, |trial| {
        last_release::available()?;
        let (old, new) = (last_release::program(trial)?, program::weir(trial)?);
        let mut options = Options {
            program: Some(old.clone()),
            ..Options::plain()
        };
        options.settings.push("raft.snapshot_entries=10".into());
        let mut fleet = Fleet::on_loopback(trial, options)?;
        until("all nodes to vote", STEP_TIMEOUT, || {
            Ok((fleet.voters()?.len() == 3).then_some(()))
        })?;

        trial.step("the last release leads this version");
        run_with(&mut fleet, [&old, &new, &new])?;
        let pushed = lead(&mut fleet, 0)?;

        trial.step("this version leads two nodes that were rolled back");
        run_with(&mut fleet, [&new, &old, &old])?;
        let pushed = lead(&mut fleet, pushed)?;

        trial.step("all nodes are rolled back");
        run_with(&mut fleet, [&old, &old, &old])?;
        pull(&fleet, LEADER, 0..pushed)
    });
}

/// Restarts the nodes one by one with these programs.
fn run_with(fleet: &mut Fleet, programs: [&Path; 3]) -> Result<()> {
    for (node, program) in programs.into_iter().enumerate() {
        fleet.stop(node)?;
        fleet.set_program(node, Some(program));
        fleet.start_all(&[node])?;
    }
    Ok(())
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
