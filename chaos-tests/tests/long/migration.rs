//! Three-node clusters that the real programs of earlier releases have written.
//!
//! Protects: a cluster is migrated with all that it has stored, although its nodes stopped at
//! different log positions and are killed in each step. Until the migration can begin, a node
//! changes no file. `ci::format1` has the clusters of format 1.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        archives::{
            CHUNK_ABOVE_BYTES, LIVES, SNAPSHOT_ENTRIES, configure, content, ensure_whole, fill,
        },
        fleet::{Fleet, Options, row},
        last_release, program,
        support::{ensure_contains, run_weir, weir_fails, write_file},
        wait::{eventually, until},
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

/// Timeout of a trial, which may have to build two programs.
const TIMEOUT: Duration = Duration::from_secs(3_600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The commit of each release with format 2, and its newest cluster version.
const RELEASES: [(&str, u32); 5] = [
    ("0e6d51f", 3),
    ("d1983412", 8),
    ("fa91dd49", 11),
    ("d73f2149", 14),
    ("eea3499c", 15),
];

/// What a node logs at each step of the migration.
const STEPS: [&str; 3] = [
    "migrating the cluster version",
    "enough nodes are upgraded",
    "the cluster version is migrated",
];

const NODES: [usize; 3] = [0, 1, 2];
const PINNED: &str = "urn:formats:killed:1";
const REMOVED: &str = "urn:formats:killed:2";

#[test]
fn finalized_clusters_of_every_release_are_migrated() {
    for release in &RELEASES[..RELEASES.len() - 1] {
        Trial::run("migration", TIMEOUT, move |trial| {
            migrate(trial, *release, *release)
        });
    }
}

#[test]
fn clusters_whose_last_upgrade_was_not_finalized_are_migrated() {
    for releases in RELEASES.windows(2) {
        Trial::run("migration", TIMEOUT, move |trial| {
            migrate(trial, releases[0], releases[1])
        });
    }
}

/// Migrates a cluster that `founder` has created, and that `last` has run since.
fn migrate(trial: &Trial, founder: (&str, u32), last: (&str, u32)) -> Result<()> {
    trial.step(format!(
        "a cluster of {}, last run by {}",
        founder.0, last.0
    ));
    let version = founder.1;
    let new = program::weir(trial)?;
    let old = last_release::of_commit(trial, last.0)?;
    let mut fleet = found(trial, &last_release::of_commit(trial, founder.0)?, version)?;
    fleet.kill_all(&NODES)?;
    NODES
        .iter()
        .for_each(|node| fleet.set_program(*node, Some(&old)));
    fleet.start_all(&NODES)?;
    let token = stop_at_different_positions(&mut fleet, version)?;

    trial.step("a node that cannot migrate yet changes nothing");
    let before = tree::read(&fleet.node(0).data())?;
    fleet.set_program(0, Some(&new));
    start_until(&mut fleet, &[0], "there is no response from")?;
    if last.1 < 15 {
        start_until(&mut fleet, &[0, 1], "an earlier release still runs on")?;
    }
    tree::same(&before, &tree::read(&fleet.node(0).data())?)?;

    trial.step("two nodes are killed in each step, and the third returns later");
    NODES
        .iter()
        .for_each(|node| fleet.set_program(*node, Some(&new)));
    for step in STEPS {
        start_until(&mut fleet, &[0, 1], step)?;
    }
    fleet.start_all(&[0, 1])?;
    ensure_whole(&fleet, 1, true)?;
    // The node that is down may run a release that would go on serving the ref.
    weir_fails(
        &fleet,
        0,
        &["ref", "rm", "urn:new"],
        "may not be in force on every node",
    )?;
    fleet.start_all(&[2])?;
    for node in NODES {
        ensure_whole(&fleet, node, true)?;
        ensure_contains(
            &run_weir(&fleet, node, &["ref", "show", PINNED])?,
            "audited",
        )?;
        let words = ["whoami", &fleet.node(node).client, "--token-file", &token];
        ensure_contains(&fleet.weir(node, &words, STEP_TIMEOUT)?, "token:ci")?;
        if version >= 12 {
            ensure_contains(&run_weir(&fleet, node, &["history"])?, "lease")?;
        }
    }
    restore_old_backup(&fleet)?;
    eventually("weir finalize", STEP_TIMEOUT, || {
        run_weir(&fleet, 0, &["finalize"])
    })?;
    let status = fleet.status(0)?;
    for node in NODES {
        let own = row(&status, &fleet.node(node).name);
        ensure!(
            own["state_reloads"] == 0,
            "the nodes have diverged: {status}"
        );
    }
    Ok(())
}

fn found(trial: &Trial, program: &Path, version: u32) -> Result<Fleet> {
    let mut options = Options {
        program: Some(program.into()),
        default_rules: true,
        ..Options::plain()
    };
    options
        .settings
        .push(format!("raft.snapshot_entries={SNAPSHOT_ENTRIES}"));
    if version >= 7 {
        options
            .settings
            .push(format!("api.chunk_above_bytes={CHUNK_ABOVE_BYTES}"));
    }
    let fleet = Fleet::on_loopback(trial, options)?;
    configure(&fleet)?;
    fill(&fleet, LIVES[0])?;
    Ok(fleet)
}

/// Stops the last node early, and leaves an uncommitted entry in the leader's log.
/// Returns the file of a token that the last node has not heard of.
fn stop_at_different_positions(fleet: &mut Fleet, version: u32) -> Result<String> {
    fleet.stop(2)?;
    eventually("the later content", STEP_TIMEOUT, || fill(fleet, LIVES[1]))?;
    let name = if version >= 6 {
        &["--name", "4.2"][..]
    } else {
        &[]
    };
    run_weir(
        fleet,
        0,
        &[&["ref", "pin", PINNED, "--note", "audited"], name].concat(),
    )?;
    let token = write_file(fleet.trial(), "token", &create_token(fleet, version)?)?;
    run_weir(fleet, 0, &["backup", &backup_file(fleet)])?;

    let leader = fleet.wait_leader()?;
    fleet.kill(1 - leader);
    let pushed = BlockingClient::of(fleet.node(leader))?.push("urn:uncommitted", Digest::of(b""));
    ensure!(pushed.is_err(), "one node of three has acknowledged a push");
    fleet.kill(leader);
    Ok(token)
}

/// Returns the secret of a new token `ci`. Before cluster version 13, tokens were part of the rules.
fn create_token(fleet: &Fleet, version: u32) -> Result<String> {
    if version >= 13 {
        let created = run_weir(fleet, 0, &["client-token", "create", "ci", "--json"])?;
        let created: serde_json::Value = serde_json::from_str(&created)?;
        return Ok(created["token"].as_str().context("no token")?.into());
    }
    let secret = "the-secret-of-ci";
    let hash = Digest::of(secret.as_bytes()).hex();
    let rules = run_weir(fleet, 0, &["access"])?;
    let rules = format!("{rules}\n[[token]]\nname = \"ci\"\nsha256 = \"{hash}\"\n");
    let file = write_file(fleet.trial(), "rules-with-token.toml", &rules)?;
    run_weir(fleet, 0, &["access", "set", &file])?;
    Ok(secret.into())
}

/// Starts nodes, and kills them once the first has logged `text`, or has got further.
fn start_until(fleet: &mut Fleet, nodes: &[usize], text: &str) -> Result<()> {
    let log = fleet.node(nodes[0]).log();
    let before = fs::read(&log)?.len();
    nodes.iter().try_for_each(|node| fleet.start_node(*node))?;
    until(text, STEP_TIMEOUT, || {
        fleet.ensure_running(nodes[0])?;
        let logged = String::from_utf8_lossy(&fs::read(&log)?[before..]).into_owned();
        Ok((logged.contains(text) || logged.contains("serving")).then_some(()))
    })?;
    fleet.kill_all(nodes)
}

fn restore_old_backup(fleet: &Fleet) -> Result<()> {
    run_weir(fleet, 0, &["ref", "rm", REMOVED])?;
    let client = BlockingClient::of(fleet.node(0))?;
    ensure!(client.fetch(REMOVED).is_err());
    run_weir(fleet, 0, &["restore", &backup_file(fleet)])?;
    ensure!(client.read(client.fetch(REMOVED)?)? == content(REMOVED, 200));
    Ok(())
}

fn backup_file(fleet: &Fleet) -> String {
    fleet
        .trial()
        .dir()
        .join("backup.json")
        .to_string_lossy()
        .into_owned()
}
