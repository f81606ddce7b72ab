//! `weir backup` and `weir restore`.
//!
//! Protects: when all nodes have lost their Raft state, refs, settings and access rules are
//! restored from a file, and the blobs stay in place; a backup needs no quorum; a restore neither
//! opens the cluster to anyone nor drops a pin silently.

mod meaning;
mod recorded_bucket;
mod release;
mod revocations;

use std::{collections::BTreeSet, fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tonic::Code;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        object_storage::ObjectStorage,
        process::run,
        program,
        support::{ensure_contains, one_node, run_weir, sample},
        wait::until,
    },
    workloads::{
        client::BlockingClient,
        load::{call_error::CallError, content::Digest},
        pinned_release::PinnedRelease,
    },
};

/// Timeout that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(300);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

const NODES: usize = 3;
const REFS: u64 = 300;

/// Returns the IDs of the nodes.
fn ids(fleet: &Fleet) -> Result<BTreeSet<String>> {
    let words = ["status", "--json", "--node", &fleet.node(0).admin];
    let status: Value = serde_json::from_str(&fleet.weir(0, &words, COMMAND_TIMEOUT)?)?;
    let nodes = status["nodes"]
        .as_array()
        .context("the status has no nodes")?;
    let ids = nodes.iter().filter_map(|node| node["id"].as_str());
    Ok(ids.map(str::to_owned).collect())
}

/// Runs a command with the URL and the options of a bucket.
fn weir_with_bucket(
    fleet: &Fleet,
    bucket: &ObjectStorage,
    command: &[&str],
    flags: &[&str],
) -> Result<String> {
    let url = bucket.url();
    let args = bucket.args();
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    run_weir(fleet, 0, &[command, &[&url], &args, flags].concat())
}

/// Runs a shell command in which `$0` is `weir`, and returns its output.
fn shell(trial: &Trial, line: &str) -> Result<String> {
    let mut command = Command::new("sh");
    command.args(["-ec", line]).arg(program::weir(trial)?);
    command.current_dir(trial.dir());
    let log = trial.dir().join("shell.log");
    run(trial, "sh", command, &log, COMMAND_TIMEOUT)
}

#[test]
fn a_backup_without_a_quorum_restores_a_cluster_that_enforces_access_rules_from_the_start() {
    Trial::run("backup-without-quorum", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        fleet.set("refs.patience=1s")?;
        let release = PinnedRelease::push(&fleet)?;
        let purged = Digest::of(b"a made-up secret").to_string();
        run_weir(&fleet, 0, &["blob", "purge", &purged, "--yes"])?;
        let rules = trial.dir().join("rules.toml");
        fs::write(&rules, "[[rule]]\nwho = \"anyone\"\nmay = \"pull\"\n")?;
        run_weir(&fleet, 2, &["access", "set", &rules.display().to_string()])?;
        fleet.wait_settled()?;
        fleet.kill_all(&[0, 1])?;
        until(
            "the status to name the next command",
            COMMAND_TIMEOUT,
            || Ok(ensure_contains(&run_weir(&fleet, 2, &["status"])?, "weir recover").ok()),
        )?;

        let admin = fleet.node(2).admin.clone();
        let list = ["ref", "list", "--node", &admin];
        fleet.weir_rejected(2, &list, "add --stale", COMMAND_TIMEOUT)?;
        ensure_contains(
            &run_weir(&fleet, 2, &["ref", "list", "--pinned", "--stale"])?,
            "3 refs",
        )?;
        let archive = trial.dir().join("archive").display().to_string();
        let export = ["ref", "export", &archive, "--pinned", "--stale"];
        ensure_contains(&run_weir(&fleet, 2, &export)?, "3 refs,")?;
        let strict = ["backup", "-", "--require-quorum", "--node", &admin];
        fleet.weir_rejected(2, &strict, "weir recover", COMMAND_TIMEOUT)?;
        let printed = shell(trial, &format!("$0 backup - --node {admin} > running.json"))?;
        ensure_contains(&printed, "It may be missing changes after its newest push")?;

        fleet.kill(2);
        let data = fleet.node(2).data().display().to_string();
        shell(trial, &format!("$0 backup --data {data} stopped.json"))?;
        let refs = |name: &str| -> Result<Vec<String>> {
            let text = fs::read_to_string(trial.dir().join(name))?;
            let refs = text.lines().filter(|line| line.contains("\"uri\""));
            Ok(refs.map(String::from).collect())
        };
        ensure!(refs("running.json")? == refs("stopped.json")?);

        // The backup is restored as a mail program delivers it: with a byte order mark and CRLF.
        let init = fleet.with_config("init", 2).join(" ");
        let init = format!("$0 {init} --keep-blobs --restore -");
        let damaged = shell(trial, &format!("head -n 2 running.json | {init}"));
        ensure!(damaged.is_err_and(|error| format!("{error:#}").contains("its end is missing")));
        ensure!(
            !fleet.node(2).data().join("left").exists(),
            "a failed restore moved the node's state aside"
        );
        let mailed = "{ printf '\\357\\273\\277'; sed 's/$/\\r/' running.json; }";
        ensure_contains(&shell(trial, &format!("{mailed} | {init}"))?, "(3 pinned)")?;

        fleet.start_node(2)?;
        let first = until("the first response", COMMAND_TIMEOUT, || {
            let upload =
                BlockingClient::of(fleet.node(2)).map(|client| client.upload(sample(1, 100)));
            let is_response = |result: &Result<_, CallError>| {
                result
                    .as_ref()
                    .err()
                    .is_none_or(|error| error.code != Code::Unavailable)
            };
            Ok(upload.ok().filter(is_response))
        })?;
        let denied = [Code::PermissionDenied, Code::Unauthenticated];
        ensure!(
            first.is_err_and(|error| denied.contains(&error.code)),
            "the restored cluster accepted an anonymous upload"
        );
        fleet.wait_status(2, "an epoch", |status| status["epoch"] != 0)?;
        ensure_contains(&run_weir(&fleet, 2, &["blob", "purges"])?, &purged[..64])?;
        release.pull(&fleet, 2)
    });
}

#[test]
fn restored_pins_replace_later_pushes_and_conflicts_are_reported() {
    Trial::run("backup-pins", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let client = BlockingClient::of(fleet.node(0))?;
        let released = client.upload(sample(1, 99))?;
        let rebuilt = client.upload(sample(2, 99))?;
        let uris = ["urn:same", "urn:rebuilt", "urn:repinned"];
        uris.iter().try_for_each(|uri| client.push(uri, released))?;
        run_weir(&fleet, 0, &["ref", "pin", "*"])?;
        let file = trial.dir().join("backup.json").display().to_string();
        run_weir(&fleet, 0, &["backup", &file])?;

        run_weir(&fleet, 0, &["ref", "unpin", "*"])?;
        for (uri, digest) in uris.iter().zip([released, rebuilt, rebuilt]) {
            client.push(uri, digest)?;
        }
        run_weir(&fleet, 0, &["ref", "pin", "urn:repinned"])?;
        let restore = ["restore", &file, "--node", &fleet.node(0).admin];
        let lost = "urn:repinned: it is pinned with other content";
        fleet.weir_rejected(0, &restore, lost, COMMAND_TIMEOUT)?;
        ensure_contains(
            &run_weir(&fleet, 0, &["ref", "list", "--pinned"])?,
            "3 refs",
        )?;
        for (uri, digest) in uris.iter().zip([released, released, rebuilt]) {
            ensure!(client.fetch(uri)? == digest, "{uri} has other content");
        }

        run_weir(&fleet, 0, &["ref", "unpin", "urn:repinned"])?;
        let admin = &fleet.node(0).admin;
        shell(trial, &format!("$0 restore - --node {admin} < {file}"))?;
        ensure!(client.fetch("urn:repinned")? == released);
        Ok(())
    });
}

mod long {
    use super::*;

    /// The copy is a point-in-time state, like a snapshot of a volume or of a file system.
    #[test]
    #[ignore = "long"]
    fn a_cluster_of_one_node_starts_from_a_snapshot_of_its_volume() {
        Trial::run("snapshot", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, one_node(false))?;
            let client = BlockingClient::of(fleet.node(0))?;
            let mut pushed = Vec::new();
            for number in 0..REFS {
                let digest = client.upload(sample(number, 10_000))?;
                client.push(&format!("urn:snapshot:{number}"), digest)?;
                pushed.push(digest);
            }
            // The node is paused so that it writes nothing during the copy.
            fleet.pause(0)?;
            let copy = fleet.make()?;
            let from = fleet.node(0).data();
            let to = fleet.node(copy).data();
            let mut copying = Command::new("cp");
            copying.arg("-rT").arg(&from).arg(&to);
            run(
                trial,
                "cp",
                copying,
                &trial.dir().join("cp.log"),
                COMMAND_TIMEOUT,
            )?;
            fleet.kill(0);

            fleet.start_node(copy)?;
            let client = BlockingClient::of(fleet.node(copy))?;
            for (number, digest) in pushed.iter().enumerate() {
                let found = until("a ref of the snapshot", COMMAND_TIMEOUT, || {
                    Ok(client.fetch(&format!("urn:snapshot:{number}")).ok())
                })?;
                ensure!(found == *digest, "urn:snapshot:{number} names {found}");
            }
            client.read_all(&pushed)?;
            let digest = client.upload(sample(REFS, 1_000))?;
            Ok(client.push("urn:snapshot:new", digest)?)
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_cluster_that_has_lost_its_state_is_restored_from_a_backup() {
        Trial::run("backup", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
            fleet.set("lease=7h")?;
            let client = BlockingClient::of(fleet.node(0))?;
            let mut pushed = Vec::new();
            for number in 0..REFS {
                let digest = client.upload(sample(number, 1_000))?;
                client.push(&format!("urn:backup:{number}"), digest)?;
                pushed.push(digest);
            }
            let rules = trial.dir().join("rules.toml");
            fs::write(&rules, "[[rule]]\nwho = \"anyone\"\nmay = \"push\"\n")?;
            let rules = rules.display().to_string();
            let admin = fleet.node(0).admin.clone();
            let weir = |fleet: &Fleet, words: &[&str]| {
                let words = [words, &["--node", &admin]].concat();
                fleet.weir(0, &words, COMMAND_TIMEOUT)
            };
            weir(&fleet, &["access", "set", &rules])?;
            let file = trial.dir().join("backup.json").display().to_string();
            let printed = weir(&fleet, &["backup", &file])?;
            ensure!(printed.contains(&format!("{REFS} refs")), "{printed}");
            let before = ids(&fleet)?;

            // Every node loses its journal and its state, and the nodes then form a new cluster.
            fleet.kill_all(&[0, 1, 2])?;
            for number in 0..NODES {
                let data = fleet.node(number).data();
                for directory in ["raft", "state"] {
                    fs::remove_dir_all(data.join(directory))?;
                }
            }
            let ca = fleet.node(0).data().join("ca.pem");
            let trusted = fs::read(&ca)?;
            let words = [
                "--keep-blobs",
                "--setting",
                "initial_nodes=3",
                "--cluster-ca",
            ];
            fleet.init_with(0, &[&words[..], &[&ca.display().to_string()]].concat())?;
            ensure!(fs::read(&ca)? == trusted, "clients trust another CA");
            fleet.start_node(0)?;
            fleet.wait_status(0, "a leader", |status| status["leader"].is_string())?;
            for number in 1..NODES {
                let through = fleet.node(0).admin.clone();
                fleet.join_with(number, &["--keep-blobs", "--node", &through])?;
                fleet.start_node(number)?;
            }
            fleet.wait_all_serving()?;
            ensure!(ids(&fleet)? == before, "nodes have other ids");
            let absent = BlockingClient::of(fleet.node(1))?.fetch("urn:backup:0");
            ensure!(
                absent.is_err_and(|error| error.is_absence()),
                "a ref exists before the restore"
            );

            // A damaged file changes nothing.
            let text = fs::read_to_string(&file)?;
            let damaged = trial.dir().join("damaged.json").display().to_string();
            fs::write(&damaged, text.replacen("urn:backup:7", "urn:backup:8", 1))?;
            let words = ["restore", &damaged, "--node", &admin];
            fleet.weir_rejected(0, &words, "it is damaged", COMMAND_TIMEOUT)?;

            let printed = weir(&fleet, &["restore", &file, "--configuration"])?;
            ensure!(
                printed.contains(&format!("{REFS} refs were restored")),
                "{printed}"
            );
            let again = weir(&fleet, &["restore", &file])?;
            ensure!(
                again.contains(&format!("{REFS} already existed")),
                "{again}"
            );
            let settings = weir(&fleet, &["settings", "--json"])?;
            ensure!(settings.contains("\"lease\": \"7h\""), "{settings}");
            ensure!(weir(&fleet, &["access"])?.contains("may = \"push\""));
            for number in 0..NODES {
                let client = BlockingClient::of(fleet.node(number))?;
                for (name, digest) in pushed.iter().enumerate() {
                    let found = client.fetch(&format!("urn:backup:{name}"))?;
                    ensure!(found == *digest, "urn:backup:{name} names {found}");
                }
                client.read_all(&pushed)?;
            }
            Ok(())
        });
    }
}
