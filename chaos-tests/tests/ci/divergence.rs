//! Restored, cloned and partly deleted data directories, and a wrong clock.
//!
//! Protects: nodes never disagree silently, and a node that may have forgotten what it
//! acknowledged does not vote.

use std::{fs, path::Path, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options, clock},
        skip::skip,
        support::{copy_dir, ensure_contains, run_weir, sample},
        wait::until,
    },
    workloads::client::BlockingClient,
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

fn start_settled(trial: &Trial, options: Options) -> Result<Fleet> {
    let mut fleet = Fleet::on_loopback(trial, options)?;
    fleet.wait_settled()?;
    Ok(fleet)
}

/// Pushes a ref through a node, and waits for a leader if necessary.
fn push(fleet: &Fleet, number: usize, uri: &str) -> Result<()> {
    let client = BlockingClient::of(fleet.node(number))?;
    until(format!("a push of {uri}"), STEP_TIMEOUT, || {
        let digest = client.upload(uri.to_owned().into());
        Ok(digest.and_then(|digest| client.push(uri, digest)).ok())
    })
}

fn wait_found(fleet: &Fleet, number: usize, uri: &str) -> Result<()> {
    let client = BlockingClient::of(fleet.node(number))?;
    until(format!("{uri} through node {number}"), STEP_TIMEOUT, || {
        Ok(client.fetch(uri).ok().map(drop))
    })
}

fn wait_log(fleet: &Fleet, number: usize, text: &str) -> Result<()> {
    until(format!("{text:?} in the log"), STEP_TIMEOUT, || {
        let log = fs::read_to_string(fleet.node(number).log())?;
        Ok(log.contains(text).then_some(()))
    })
}

/// Takes a point-in-time copy of the data directory of a running node.
fn snapshot(fleet: &mut Fleet, number: usize, to: &Path) -> Result<()> {
    fleet.pause(number)?;
    copy_dir(&fleet.node(number).data(), to)?;
    fleet.resume(number)
}

fn restore(fleet: &Fleet, number: usize, from: &Path) -> Result<()> {
    let data = fleet.node(number).data();
    fs::remove_dir_all(&data)?;
    Ok(fs::rename(from, data)?)
}

#[test]
fn a_single_node_without_its_raft_directory_says_what_to_do() {
    Trial::run("divergence-single", TIMEOUT, |trial| {
        let options = Options {
            nodes: 1,
            ..Options::plain()
        };
        let mut fleet = start_settled(trial, options)?;
        push(&fleet, 0, "urn:kept")?;
        fleet.stop(0)?;
        fs::remove_dir_all(fleet.node(0).data().join("raft"))?;
        ensure_contains(&fleet.start_rejected(0)?, "weir recover")
    });
}

#[test]
fn the_original_of_a_cloned_volume_exits_and_says_why() {
    Trial::run("divergence-clone", TIMEOUT, |trial| {
        let mut fleet = start_settled(trial, Options::plain())?;
        let original = (fleet.wait_leader()? + 1) % 3;
        let clone = fleet.make()?;
        // The leader rejects a copy that is missing an entry, such as one from a retention pass.
        until("the clone to take over", STEP_TIMEOUT, || {
            if fleet.has_ended(clone)? {
                let data = fleet.node(clone).data();
                let _ = fs::remove_dir_all(&data);
                snapshot(&mut fleet, original, &data)?;
                fleet.start_node(clone)?;
            }
            Ok(fleet.has_ended(original)?.then_some(()))
        })?;
        wait_log(&fleet, original, "that copy has taken its place")?;
        push(&fleet, clone, "urn:through-the-clone")
    });
}

#[test]
fn a_node_whose_clock_is_a_year_ahead_does_not_expire_a_pin() {
    if let Err(reason) = clock::available() {
        return skip(&reason);
    }
    Trial::run("divergence-clock", TIMEOUT, |trial| {
        let options = Options {
            clocks: true,
            ..Options::plain()
        };
        let fleet = start_settled(trial, options)?;
        let uri = "urn:release";
        push(&fleet, 0, uri)?;
        run_weir(&fleet, 0, &["ref", "pin", uri, "--until", "90d"])?;
        let wrong = (fleet.wait_leader()? + 1) % 3;
        fleet.step_clock(wrong, 365 * 86_400)?;
        let client = BlockingClient::of(fleet.node(wrong))?;
        let pinned = client.fetch(uri)?;
        client.push(uri, client.upload(sample(1, 100))?)?;
        // The command may fail, because it reports that it has skipped a pinned ref.
        let _ = run_weir(&fleet, wrong, &["ref", "rm", uri]);
        ensure!(client.fetch(uri)? == pinned, "the pinned ref was replaced");
        Ok(())
    });
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_node_restored_from_a_newer_snapshot_reloads_refs_and_access_rules_from_the_leader() {
        Trial::run("divergence-snapshots", TIMEOUT, |trial| {
            let mut fleet = start_settled(trial, Options::plain())?;
            let saved = |number: usize| trial.dir().join(format!("snapshot-{number}"));
            push(&fleet, 0, "urn:before")?;
            for number in 0..2 {
                wait_found(&fleet, number, "urn:before")?;
                snapshot(&mut fleet, number, &saved(number))?;
            }
            for number in 0..20 {
                push(&fleet, 2, &format!("urn:between:{number}"))?;
            }
            snapshot(&mut fleet, 2, &saved(2))?;
            fleet.kill_all(&[0, 1, 2])?;
            (0..3).try_for_each(|number| restore(&fleet, number, &saved(number)))?;
            fleet.start_all(&[0, 1])?;
            push(&fleet, 0, "urn:after")?;
            let rules = trial.dir().join("rules.toml");
            fs::write(&rules, "[[rule]]\nwho = \"anyone\"\nmay = \"pull\"\n")?;
            run_weir(&fleet, 0, &["access", "set", &rules.display().to_string()])?;

            fleet.start_all(&[2])?;
            wait_found(&fleet, 2, "urn:after")?;
            let late = BlockingClient::of(fleet.node(2))?;
            ensure!(
                late.fetch("urn:between:0").is_err(),
                "the node kept its own refs"
            );
            let upload = late.upload(sample(1, 100));
            ensure!(upload.is_err(), "the node kept its own access rules");
            wait_log(&fleet, 2, "differs from the leader")?;
            let aside = fleet.node(2).data().join("left/diverged/raft/log");
            ensure!(aside.is_dir(), "the diverged log was not preserved");
            // The node votes again, also after a restart.
            wait_log(&fleet, 2, "may vote again")?;
            fleet.kill(0);
            fleet.stop(2)?;
            fleet.start_all(&[2])?;
            until("a change without the first node", STEP_TIMEOUT, || {
                Ok(run_weir(&fleet, 2, &["settings", "set", "lease=7h"]).ok())
            })?;
            Ok(())
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_founder_without_its_raft_directory_neither_votes_nor_bootstraps_until_it_has_caught_up() {
        Trial::run("divergence-deleted", TIMEOUT, |trial| {
            let mut fleet = start_settled(trial, Options::plain())?;
            fleet.stop(2)?;
            push(&fleet, 0, "urn:acknowledged")?;
            fleet.stop_all(&[0, 1])?;
            for directory in ["raft", "state"] {
                fs::remove_dir_all(fleet.node(0).data().join(directory))?;
            }
            // At its second start, the node must remember that it has lost its log.
            fleet.start_node(0)?;
            wait_log(&fleet, 0, "the Raft log is gone")?;
            fleet.kill(0);
            fleet.start_node(0)?;
            fleet.start_all(&[2])?;
            let change = run_weir(&fleet, 2, &["settings", "set", "lease=7h"]);
            ensure!(change.is_err(), "a node without a log elected a leader");
            fleet.start_all(&[1])?;
            (0..3).try_for_each(|number| wait_found(&fleet, number, "urn:acknowledged"))?;
            fleet.wait_settled()?;
            fleet.kill(1);
            push(&fleet, 0, "urn:later")
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_rejected_copy_does_not_vote_at_its_next_start() {
        Trial::run("divergence-refused", TIMEOUT, |trial| {
            let mut fleet = start_settled(trial, Options::plain())?;
            let leader = fleet.wait_leader()?;
            let victim = (leader + 1) % 3;
            let behind = (leader + 2) % 3;
            let saved = trial.dir().join("snapshot");
            snapshot(&mut fleet, victim, &saved)?;
            push(&fleet, leader, "urn:seen-by-all")?;
            wait_found(&fleet, victim, "urn:seen-by-all")?;
            fleet.kill(victim);
            restore(&fleet, victim, &saved)?;
            ensure_contains(&fleet.start_rejected(victim)?, "is an older copy")?;
            // Only the leader knew that the copy is outdated.
            fleet.kill(leader);
            fleet.start_node(victim)?;
            let change = run_weir(&fleet, behind, &["settings", "set", "lease=7h"]);
            ensure!(change.is_err(), "the older copy elected a leader");
            fleet.start_all(&[leader])?;
            wait_found(&fleet, victim, "urn:seen-by-all")
        });
    }
}
