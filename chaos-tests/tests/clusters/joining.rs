//! Joining of new nodes, and TLS between nodes.
//!
//! Protects: no node joins without a currently valid token; machines that start unattended find
//! each other; TLS between nodes can be enabled and disabled without downtime.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{run_weir, sample},
    },
    workloads::client::BlockingClient,
};

/// Only a trial or a command that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(300);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

fn nodes(nodes: usize) -> Options {
    Options {
        nodes,
        ..Options::plain()
    }
}

/// Fails unless `weir join` rejects a node, and the cluster has no record of that node.
fn ensure_join_is_rejected(
    fleet: &Fleet,
    number: usize,
    arguments: &[&str],
    reason: &str,
) -> Result<()> {
    let mut words = fleet.with_config("join", number);
    words.extend(arguments.iter().copied().map(String::from));
    fleet.weir_rejected(number, &words, reason, COMMAND_TIMEOUT)?;
    ensure!(!fleet.node(number).data().join("node.json").exists());
    let status = fleet.status(0)?;
    let known = status["nodes"].as_array().map(Vec::len);
    ensure!(known == Some(fleet.members().len()), "{status}");
    Ok(())
}

/// Fails unless only the owner has access to the entries of a data directory.
fn ensure_private(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let mode = entry.metadata()?.permissions().mode();
        ensure!(mode & 0o077 == 0, "{}: {mode:o}", entry.path().display());
    }
    Ok(())
}

#[test]
fn a_join_token_admits_one_node() {
    Trial::run("join-token", TIMEOUT, |trial| {
        let mut options = nodes(1);
        options.settings.push("log.filter=debug".into());
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let second = fleet.make()?;
        let third = fleet.make()?;
        let admin = fleet.node(0).admin.clone();
        let create = ["join-token", "create", "--node", &admin];
        let token = fleet.weir(0, &create, COMMAND_TIMEOUT)?;
        let token = token.trim();
        fleet.join_with(second, &[token])?;
        fleet.start_node(second)?;
        ensure_join_is_rejected(&fleet, third, &[token], "was used already")?;
        ensure_join_is_rejected(&fleet, third, &["secret"], "this is not a join token")?;
        let address = token.split_once('@').context("no address")?.1;
        let forged = format!("{}@{address}", "x".repeat(32));
        ensure_join_is_rejected(&fleet, third, &[&forged], "not known here")?;
        let secret = token.split_once('@').context("no secret")?.0;
        fleet.check_logs(secret)
    });
}

/// The node cannot write its identity, which has the effect of a kill after the cluster's response.
#[test]
fn a_node_that_was_interrupted_after_its_admission_joins_with_the_same_token() {
    Trial::run("join-interrupted", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, nodes(1))?;
        let second = fleet.make()?;
        let token = run_weir(&fleet, 0, &["join-token", "create"])?;
        let obstacle = fleet.node(second).data().join("node.json.tmp");
        fs::create_dir_all(&obstacle)?;
        ensure!(fleet.join_with(second, &[token.trim()]).is_err());
        let has_both = |status: &Value| {
            status["nodes"]
                .as_array()
                .is_some_and(|values| values.len() == 2)
        };
        fleet.wait_status(0, "the admission", has_both)?;

        fs::remove_dir(obstacle)?;
        fleet.join_with(second, &[token.trim()])?;
        fleet.start_node(second)?;
        fleet.wait_members()?;
        ensure!(has_both(&fleet.status(0)?));
        Ok(())
    });
}

mod slow {
    use super::*;

    /// Kubernetes evicts the next pod as soon as this check passes.
    #[test]
    #[ignore = "slow"]
    fn a_new_node_is_filled_only_once_it_has_its_blobs() {
        Trial::run("join-filled", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, nodes(1))?;
            let client = BlockingClient::of(fleet.node(0))?;
            let uploads = (0..16).map(|seed| client.upload(sample(seed, 400_000)));
            let blobs: Vec<_> = uploads.collect::<Result<_, _>>()?;
            fleet.set("repair.rate=1MiB/s")?;
            let second = fleet.make()?;
            fleet.join(second)?;
            fleet.start_node(second)?;
            run_weir(&fleet, second, &["ready", "--filled", "--wait", "100s"])?;
            fleet.kill_all(&[0, second])?;
            let held = fleet.blobs(&[second])?.concat();
            ensure!(
                blobs.iter().all(|digest| held.contains(digest)),
                "{} blobs",
                held.len()
            );
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn unattended_machines_join_with_a_secret() {
        Trial::run("join-secret", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, nodes(0))?;
            for _ in 0..3 {
                fleet.make()?;
            }
            let secret = trial.dir().join("secret");
            fs::write(&secret, format!("{}\n", "5ec2e7".repeat(8)))?;
            let secret = secret.display().to_string();
            let founder = fleet.node(0).peer().to_owned();
            let by_secret = ["--secret", &secret, "--peer", &founder];
            fleet.init_with(0, &["--join-secret", &secret, "--join-uses", "1"])?;
            fleet.start_node(0)?;
            // The first node is not even listening yet.
            fleet.join_with(1, &by_secret)?;
            fleet.start_node(1)?;
            fleet.wait_members()?;
            ensure_join_is_rejected(&fleet, 2, &by_secret, "was used already")?;
            ensure_private(&fleet.node(0).data())?;
            ensure_private(&fleet.node(1).data())
        });
    }

    /// The first node proposes the token of its secret at every start.
    #[test]
    #[ignore = "slow"]
    fn a_revoked_secret_admits_nobody_after_a_restart() {
        Trial::run("join-revoked", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, nodes(0))?;
            let first = fleet.make()?;
            let second = fleet.make()?;
            let secret = trial.dir().join("secret");
            fs::write(&secret, "5ec2e7".repeat(8))?;
            let secret = secret.display().to_string();
            fleet.init_with(first, &["--join-secret", &secret])?;
            fleet.start_node(first)?;
            fleet.wait_members()?;
            let admin = fleet.node(first).admin.clone();
            fleet.weir(
                first,
                &["join-token", "revoke", "--node", &admin],
                COMMAND_TIMEOUT,
            )?;
            fleet.kill(first);
            fleet.start_with(first, &["--create", "--join-secret", &secret])?;
            fleet.wait_status(first, "a notice", |status| {
                status
                    .to_string()
                    .contains("cannot rejoin after losing its volume")
            })?;
            let founder = fleet.node(first).peer().to_owned();
            let by_secret = ["--secret", &secret, "--peer", &founder];
            ensure_join_is_rejected(&fleet, second, &by_secret, "was revoked")?;
            let token = fleet.weir(
                first,
                &["join-token", "create", "--node", &admin],
                COMMAND_TIMEOUT,
            )?;
            fleet.join_with(second, &[token.trim()]).map(drop)
        });
    }

    #[test]
    #[ignore = "slow"]
    fn tls_between_nodes_is_enabled_and_disabled_without_downtime() {
        Trial::run("peer-tls", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, nodes(3))?;
            let configs = [0, 1, 2].map(|number| fleet.node(number).config());
            let plain: Vec<String> = configs
                .iter()
                .map(fs::read_to_string)
                .collect::<Result<_, _>>()?;
            let mut blobs = Vec::new();
            for mode in ["preferred", "off", "preferred", "required"] {
                for number in 0..3 {
                    let section = format!("[tls]\npeer = {mode:?}\n");
                    fs::write(&configs[number], plain[number].replace("[tls]\n", &section))?;
                    fleet.stop(number)?;
                    // The other nodes keep serving, whichever TLS mode each of them has.
                    let through = BlockingClient::of(fleet.node((number + 1) % 3))?;
                    blobs.push(through.upload(sample(blobs.len() as u64, 1_000))?);
                    fleet.start_all(&[number])?;
                    fleet.wait_members()?;
                    BlockingClient::of(fleet.node(number))?.read_all(&blobs)?;
                }
            }
            Ok(())
        });
    }
}
