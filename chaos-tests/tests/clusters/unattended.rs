//! Nodes that start without an operator present.
//!
//! Protects: a node waits for its volume and retries a rejected join, while its log and `weir ready`
//! say why; no message sends the operator to the wrong command, or makes them wait in vain.

use std::{fs, process::Command, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        process::Process,
        program,
        support::{ensure_contains, one_node, run_weir, weir_fails, write_file},
        wait::eventually,
    },
};

const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

const READY: [&str; 4] = ["ready", "--quorum", "--wait", "50s"];

/// Starts `weir serve` with the configuration of a node and further options.
fn serve(trial: &Trial, fleet: &Fleet, number: usize, options: &[&str]) -> Result<Process> {
    let mut serve = Command::new(program::weir(trial)?);
    serve.args(fleet.with_config("serve", number)).args(options);
    let log = trial.dir().join(format!("serve-{number}.log"));
    Process::spawn(trial, "weir serve", serve, &log)
}

/// Waits until `weir ready`, `weir status` and the log all give this reason.
fn wait_for_reason(fleet: &Fleet, number: usize, node: &Process, reason: &str) -> Result<()> {
    eventually(reason, STEP_TIMEOUT, || {
        weir_fails(fleet, number, &["ready"], reason)
    })?;
    weir_fails(fleet, number, &["status"], reason)?;
    ensure_contains(&node.output(), reason)
}

#[test]
fn a_node_waits_for_its_volume_and_creates_nothing_beneath_it() {
    Trial::run("unattended-volume", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, one_node(false))?;
        fleet.stop(0)?;
        let data = fleet.node(0).data();
        let volume = trial.dir().join("volume");
        let mark = trial.dir().join("mark").display().to_string();
        let first = serve(trial, &fleet, 0, &["--mark", &mark])?;
        run_weir(&fleet, 0, &READY)?;
        drop(first);
        for options in [&["--mark", &mark][..], &["--mark", &mark, "--create"]] {
            fs::rename(&data, &volume)?;
            fs::create_dir(&data)?;
            let node = serve(trial, &fleet, 0, options)?;
            wait_for_reason(&fleet, 0, &node, "waiting for the volume")?;
            // This fails unless the directory is still empty.
            fs::rename(&volume, &data)?;
            run_weir(&fleet, 0, &READY)?;
        }
        Ok(())
    });
}

#[test]
fn a_node_waits_for_an_address_that_the_machine_does_not_have() {
    Trial::run("unattended-address", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, one_node(false))?;
        fleet.stop(0)?;
        // This address is reserved for documentation, and nothing connects to it.
        let node = serve(trial, &fleet, 0, &["--set", "listen.peer=203.0.113.1:8981"])?;
        wait_for_reason(&fleet, 0, &node, "waiting for the address 203.0.113.1")
    });
}

#[test]
fn a_corrected_zone_is_reported_with_the_command_that_applies_it() {
    Trial::run("unattended-zone", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, one_node(false))?;
        fleet.stop(0)?;
        let node = serve(trial, &fleet, 0, &["--set", "node.zone=corrected"])?;
        let command = "weir node set n1 --zone corrected";
        eventually("the notice", STEP_TIMEOUT, || {
            ensure_contains(&run_weir(&fleet, 0, &["status"])?, command)?;
            ensure_contains(&node.output(), "node.zone (WEIR_NODE__ZONE) is corrected")
        })?;
        run_weir(&fleet, 0, &Vec::from_iter(command.split(' ').skip(1)))?;
        eventually("the end of the notice", STEP_TIMEOUT, || {
            let status = run_weir(&fleet, 0, &["status"])?;
            ensure!(!status.contains(command), "{status}");
            Ok(())
        })
    });
}

#[test]
fn safe_to_stop_fails_at_once_if_waiting_cannot_help() {
    Trial::run("unattended-safe", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, one_node(false))?;
        let check = ["ready", "--safe-to-stop", "--wait", "1d"];
        weir_fails(&fleet, 0, &check, "it is the only node. Waiting does not")?;
        let second = fleet.make()?;
        fleet.join(second)?;
        weir_fails(&fleet, 0, &check, "need all 2 nodes. Waiting does not")
    });
}

mod slow {
    use super::*;

    /// The first attempts are rejected, because the node that the new one replaces still runs.
    #[test]
    #[ignore = "slow"]
    fn a_rejected_token_is_retried_and_no_new_cluster_is_offered() {
        Trial::run("unattended-token", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
            fleet.wait_settled()?;
            let new = fleet.make()?;
            let token = run_weir(&fleet, 0, &["join-token", "create"])?;
            let token = token.lines().find(|line| line.contains('@')).unwrap_or("");
            let options = [
                "--join-only",
                "--join-token",
                token,
                "--set",
                "node.name=n3",
            ];
            let node = serve(trial, &fleet, new, &options)?;
            wait_for_reason(&fleet, new, &node, "is taken by a node that is running")?;
            fleet.stop(2)?;
            eventually("the join", STEP_TIMEOUT, || run_weir(&fleet, new, &READY))?;
            let log = node.output();
            ensure!(!log.contains("weir init"), "{log}");
            Ok(())
        });
    }

    /// Pods start like this. Kubernetes changes the file of a secret while they run.
    #[test]
    #[ignore = "slow"]
    fn a_rejected_secret_is_read_again_and_an_unreachable_node_keeps_trying() {
        Trial::run("unattended-secret", TIMEOUT, |trial| {
            let options = Options {
                nodes: 0,
                ..Options::plain()
            };
            let mut fleet = Fleet::on_loopback(trial, options)?;
            let first = fleet.make()?;
            let new = fleet.make()?;
            let right = write_file(trial, "right", &"5ec2e7".repeat(8))?;
            let secret = write_file(trial, "secret", &"x".repeat(32))?;
            fleet.init_with(first, &["--join-secret", &right])?;
            fleet.start_all(&[first])?;
            let peers = fleet.node(first).peer();
            // The cluster finds another node at this address, as it does with a stale DNS record.
            let address = format!("advertise.peer={}", peers.replace("127.0.0.1", "localhost"));
            let options = [
                "--create",
                "--join-secret",
                &secret,
                "--peers",
                peers,
                "--set",
                &address,
            ];
            let mut node = serve(trial, &fleet, new, &options)?;
            wait_for_reason(&fleet, new, &node, "this join token is not known here")?;
            fs::copy(right, &secret)?;
            wait_for_reason(&fleet, new, &node, "leads to another node")?;
            let log = node.output();
            ensure!(!log.contains("advertise.peer"), "{log}");
            node.ensure_still_running()
        });
    }

    /// The first node proposes the token of its secret at every start, which requires a leader.
    #[test]
    #[ignore = "slow"]
    fn a_restart_without_a_leader_logs_no_misleading_errors() {
        Trial::run("unattended-restart", TIMEOUT, |trial| {
            let options = Options {
                nodes: 0,
                ..Options::plain()
            };
            let mut fleet = Fleet::on_loopback(trial, options)?;
            let nodes = [fleet.make()?, fleet.make()?, fleet.make()?];
            let secret = write_file(trial, "secret", &"5ec2e7".repeat(8))?;
            fleet.init_with(0, &["--join-secret", &secret])?;
            fleet.start_all(&[0])?;
            for number in [1, 2] {
                fleet.join(number)?;
                fleet.start_node(number)?;
            }
            fleet.wait_settled()?;
            fleet.kill_all(&nodes)?;
            // Neither node starts an election in time, so both check in and find no leader.
            let slow = [
                "--set",
                "raft.election_min_ms=50000",
                "--set",
                "raft.election_max_ms=60000",
            ];
            let first = serve(trial, &fleet, 0, &slow)?;
            let _second = serve(trial, &fleet, 1, &slow)?;
            eventually("the first node's log", STEP_TIMEOUT, || {
                ensure_contains(
                    &first.output(),
                    "waiting for a majority of the nodes to start",
                )
            })?;
            let log = first.output();
            ensure!(!log.contains("not initialized"), "{log}");
            ensure!(!log.contains("knows no leader"), "{log}");
            Ok(())
        });
    }
}
