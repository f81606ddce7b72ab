//! `weir recover`.
//!
//! Protects: any surviving volume yields a working cluster with its refs, pins and rules; a working
//! cluster is not recovered by mistake; and members of the old cluster stop if they return.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{copy_dir, ensure_contains, run_weir, sample},
        wait::until,
    },
    workloads::{client::BlockingClient, load::content::Digest, pinned_release::PinnedRelease},
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(400);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const RULES: &str = "[[rule]]\nwho = \"anyone\"\nmay = \"push\"\n";

fn recover_args(fleet: &Fleet, node: usize, options: &[&str]) -> Vec<String> {
    let mut words = fleet.with_config("recover", node);
    words.extend(options.iter().copied().map(String::from));
    words
}

fn recover(fleet: &Fleet, node: usize, options: &[&str]) -> Result<String> {
    fleet.weir(node, &recover_args(fleet, node, options), STEP_TIMEOUT)
}

fn ensure_rejected(fleet: &Fleet, node: usize, options: &[&str], reason: &str) -> Result<()> {
    fleet.weir_rejected(
        node,
        &recover_args(fleet, node, options),
        reason,
        STEP_TIMEOUT,
    )
}

fn rejoin(fleet: &mut Fleet, node: usize, through: usize) -> Result<()> {
    let admin = fleet.node(through).admin.clone();
    fleet.join_with(node, &["--keep-blobs", "--node", &admin])?;
    fleet.start_node(node)
}

fn uri(number: u64) -> String {
    format!("urn:recovery:{number}")
}

/// Pushes refs, and waits for a leader if necessary.
fn push(fleet: &Fleet, node: usize, numbers: std::ops::Range<u64>) -> Result<()> {
    let client = BlockingClient::of(fleet.node(node))?;
    numbers.into_iter().try_for_each(|number| {
        until("a push", STEP_TIMEOUT, || {
            let digest = client.upload(sample(number, 500));
            Ok(digest
                .and_then(|digest| client.push(&uri(number), digest))
                .ok())
        })
    })
}

/// Waits until a node serves these refs and their blobs.
fn wait_served(fleet: &Fleet, node: usize, numbers: std::ops::Range<u64>) -> Result<()> {
    let client = BlockingClient::of(fleet.node(node))?;
    for number in numbers {
        let found = until(uri(number), STEP_TIMEOUT, || {
            Ok(client.fetch(&uri(number)).ok())
        })?;
        ensure!(client.read(found)? == sample(number, 500));
    }
    Ok(())
}

/// Returns the paths and digests of all files below a directory.
fn contents(dir: &Path) -> Result<BTreeMap<String, Digest>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            all.extend(contents(&path)?);
        } else {
            all.insert(path.display().to_string(), Digest::of(&fs::read(&path)?));
        }
    }
    Ok(all)
}

#[test]
fn one_survivor_of_three_serves_the_release_and_old_members_stop_until_they_rejoin() {
    Trial::run("recovery-majority", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let rules = trial.dir().join("rules.toml");
        fs::write(&rules, RULES)?;
        run_weir(&fleet, 0, &["access", "set", &rules.display().to_string()])?;
        fleet.set("lease=7h")?;
        let release = PinnedRelease::push(&fleet)?;
        fleet.wait_settled()?;
        ensure_rejected(&fleet, 2, &[], "in use by another process")?;
        fleet.stop(2)?;
        ensure_rejected(&fleet, 2, &["--yes"], "needs no recovery")?;
        fleet.kill_all(&[0, 1])?;

        let data = fleet.node(2).data();
        let before = contents(&data)?;
        let plan = recover(&fleet, 2, &[])?;
        ensure_contains(&plan, "(3 pinned), settings, access rules")?;
        ensure!(contents(&data)? == before, "a dry run changed files");
        let kept = || {
            Ok::<_, anyhow::Error>((
                contents(&data.join("blobs"))?,
                fs::read(data.join("ca.pem"))?,
            ))
        };
        let before = kept()?;
        ensure_contains(
            &recover(&fleet, 2, &["--yes"])?,
            "is the first node of cluster",
        )?;
        ensure_contains(&recover(&fleet, 2, &["--yes"])?, "is recovered already")?;
        ensure!(kept()? == before, "blobs or the CA have changed");
        fleet.start_all(&[2])?;
        release.pull(&fleet, 2)?;
        push(&fleet, 2, 0..1)?;
        ensure_contains(&run_weir(&fleet, 2, &["access"])?, "may = \"push\"")?;
        ensure_contains(&run_weir(&fleet, 2, &["settings", "--json"])?, "\"7h\"")?;

        // Nodes 0 and 1 together are a majority of the old cluster.
        fleet.start_node(0)?;
        ensure_contains(&fleet.start_rejected(1)?, "weir join --keep-blobs")?;
        until("the other old member to stop", STEP_TIMEOUT, || {
            Ok(fleet.has_ended(0)?.then_some(()))
        })?;
        fleet.kill(0);
        ensure_rejected(&fleet, 0, &["--yes"], "has recovered the cluster already")?;
        fleet.stop(2)?;
        ensure_contains(&fleet.start_rejected(0)?, "was recovered on another node")?;
        fleet.start_all(&[2])?;

        rejoin(&mut fleet, 0, 2)?;
        fleet.erase(1)?;
        fleet.join(1)?;
        fleet.start_node(1)?;
        fleet.wait_settled()?;
        fleet.kill(2);
        push(&fleet, 0, 1..2)?;
        wait_served(&fleet, 1, 0..2)?;
        release.pull(&fleet, 1)
    });
}

#[test]
fn a_single_node_recovers_from_damaged_and_from_deleted_raft_files() {
    Trial::run("recovery-journal", TIMEOUT, |trial| {
        let options = Options {
            nodes: 1,
            ..Options::plain()
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        push(&fleet, 0, 0..20)?;
        fleet.stop(0)?;
        let data = fleet.node(0).data();
        let intact = trial.dir().join("intact");
        copy_dir(&data, &intact)?;
        let damage = || -> Result<()> {
            let segment = data.join("raft/log/0000000000000001.segment");
            let mut bytes = fs::read(&segment)?;
            let tenth = uri(10);
            let at = bytes
                .windows(tenth.len())
                .position(|pair| pair == tenth.as_bytes());
            bytes[at.context("the push is missing from the journal")?] ^= 1;
            Ok(fs::write(segment, bytes)?)
        };
        let remove = |name| Ok::<_, anyhow::Error>(fs::remove_dir_all(data.join(name))?);
        let cases: [(&dyn Fn() -> Result<()>, u64); 3] = [
            (&|| damage().and_then(|()| remove("state")), 10),
            // The applied state has what the journal has lost.
            (&damage, 20),
            (&|| remove("raft"), 20),
        ];
        for (apply_damage, kept) in cases {
            fs::remove_dir_all(&data)?;
            copy_dir(&intact, &data)?;
            apply_damage()?;
            ensure_contains(&fleet.start_rejected(0)?, "weir recover")?;
            ensure_contains(
                &recover(&fleet, 0, &["--yes"])?,
                &format!("Keeps: {kept} refs"),
            )?;
            fleet.start_all(&[0])?;
            wait_served(&fleet, 0, 0..kept)?;
            push(&fleet, 0, 20..21)?;
            fleet.stop(0)?;
        }
        Ok(())
    });
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn the_smaller_zone_recovers_from_its_newest_node_and_loses_no_ref_while_the_other_is_away() {
        Trial::run("recovery-zone", TIMEOUT, |trial| {
            let options = Options {
                nodes: 5,
                zones: ["large", "small"].map(String::from).to_vec(),
                ..Options::plain()
            };
            let large = [0, 2, 4];
            let older = 1;
            let newer = 3;
            let mut fleet = Fleet::on_loopback(trial, options)?;
            fleet.wait_settled()?;
            push(&fleet, 0, 0..40)?;
            fleet.stop(older)?;
            until("a pin", STEP_TIMEOUT, || {
                Ok(run_weir(&fleet, newer, &["ref", "pin", "*"]).ok())
            })?;
            fleet.kill_all(&large)?;
            until("the leader to be forgotten", STEP_TIMEOUT, || {
                Ok(ensure_contains(&run_weir(&fleet, newer, &["status"])?, "weir recover").ok())
            })?;

            ensure_contains(&recover(&fleet, older, &[])?, "n4 has a newer state")?;
            ensure_rejected(&fleet, older, &["--yes"], "add --force-lose")?;
            fleet.stop(newer)?;
            ensure_rejected(&fleet, newer, &["--yes"], "name it with --survivor")?;
            ensure_rejected(&fleet, newer, &["--survivor", "n9"], "no member is named")?;
            ensure_contains(
                &recover(&fleet, newer, &["--survivor", "n2", "--yes"])?,
                "(40 pinned)",
            )?;
            fleet.start_node(newer)?;
            fleet.wait_status(newer, "a leader", |status| status["leader"].is_string())?;

            // A failed fetch would withdraw its ref if the blob were on no node.
            let client = BlockingClient::of(fleet.node(newer))?;
            let misses = (0..40).filter(|number| client.fetch(&uri(*number)).is_err());
            ensure!(misses.count() > 0, "no blob is only on the other survivor");
            rejoin(&mut fleet, older, newer)?;
            wait_served(&fleet, newer, 0..40)?;
            push(&fleet, older, 40..41)?;
            ensure_contains(
                &run_weir(&fleet, older, &["ref", "list", "--pinned"])?,
                "40 refs",
            )
        });
    }

    #[test]
    #[ignore = "long"]
    fn the_second_of_two_nodes_recovers_wherever_the_command_is_killed() {
        Trial::run("recovery-founder", TIMEOUT, |trial| {
            let options = Options {
                nodes: 2,
                ..Options::plain()
            };
            let mut fleet = Fleet::on_loopback(trial, options)?;
            push(&fleet, 1, 0..30)?;
            fleet.wait_settled()?;
            fleet.kill_all(&[0, 1])?;
            let data = fleet.node(1).data();
            let intact = trial.dir().join("intact");
            copy_dir(&data, &intact)?;
            for stage in [
                "recovering.new",
                "recovering.new/raft/agreed",
                "recovering",
                "left",
            ] {
                fs::remove_dir_all(&data)?;
                copy_dir(&intact, &data)?;
                let running = fleet.spawn_weir(1, &recover_args(&fleet, 1, &["--yes"]))?;
                // The loop does not sleep, because each stage lasts a few milliseconds. Only `left`
                // is permanent.
                let began = Instant::now();
                while !data.join(stage).exists() && !data.join("left").exists() {
                    ensure!(
                        began.elapsed() < STEP_TIMEOUT,
                        "the recovery never reached {stage}"
                    );
                    thread::yield_now();
                }
                drop(running);
                ensure_contains(&recover(&fleet, 1, &["--yes"])?, "weir serve")?;
                let backup = ["backup", "-", "--data", &data.display().to_string()];
                ensure_contains(
                    &fleet.weir(1, &backup, STEP_TIMEOUT)?,
                    "30 refs were written",
                )?;
            }
            fleet.start_all(&[1])?;
            wait_served(&fleet, 1, 0..30)?;
            push(&fleet, 1, 30..31)
        });
    }
}
