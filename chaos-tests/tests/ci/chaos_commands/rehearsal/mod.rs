//! Protects: `chaos run --target` measures a secure cluster through its balancer, finds lost
//! writes, undoes its faults, and leaves nothing but blobs behind.

mod cluster;

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use weir_chaos_tests::{
    Trial,
    chaos::run::{Report, Target, target::Rehearsal},
    harness::{
        process::Process,
        program,
        wait::{eventually, until},
    },
};

use self::cluster::{HEALTHY, SecureCluster};

/// Timeout that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(300);

const CREDENTIALS: &str = "--ca ca.pem --token-file push.token";

/// The URI of the probe's first ref, which other instances may have too.
const FIRST_URI: &str = "urn:weir:rehearsal:0";

/// Instances whose names resemble that of a run, and which the run must not touch.
const FOREIGN_INSTANCES: [&str; 3] = ["", "rehearsal", "rehearsal/another-run"];

#[test]
fn the_examples_are_valid_targets_with_valid_commands() -> Result<()> {
    let dir = program::workspace().join("deploy/rehearsal");
    for name in ["ssh.toml", "compose.toml", "kubectl.toml"] {
        let target = Target::load(&dir.join(name))?;
        ensure!(target.commands().count() > 2, "{name} has no fault");
        for command in target.commands() {
            let parsed = Command::new("sh").args(["-n", "-c", command]).status()?;
            ensure!(parsed.success(), "{name}: {command}");
        }
    }
    Ok(())
}

fn missing_credentials_end_the_run_before_any_write(cluster: &mut SecureCluster) -> Result<()> {
    let target = route_target(cluster) + &fault("never", "touch injected", "true", 0);
    let refs = cluster.weir("ref list --json")?;
    for (options, cause) in [
        ("--token-file push.token", "Name the CA with --ca"),
        ("--ca ca.pem", "anonymous may pull"),
        ("--ca ca.pem --token wrong", "rejects the token"),
    ] {
        let output = Run::start(cluster, &target, options)?.exits_with(cluster, 2)?;
        ensure!(output.contains(cause), "{output}");
    }
    ensure!(!cluster.file("injected").exists());
    ensure!(refs == cluster.weir("ref list --json")?);
    Ok(())
}

fn a_scenario_runs_on_listed_nodes_and_its_refs_are_deleted(
    cluster: &mut SecureCluster,
) -> Result<()> {
    let mut target = String::from("reads = 'available'\nrounds = 1\nsettle_seconds = 120\n");
    for [client, _, admin] in cluster.addresses {
        target += &format!("[[node]]\nclient = 'https://{client}'\nadmin = 'http://{admin}'\n");
    }
    target += &fault("nothing", "true", "true", 0);
    let refs = cluster.weir("ref list --json")?;
    // This scenario has the lightest workload.
    let options = format!("{CREDENTIALS} --scenario lost-alone --seed 7 --report copy.json");
    Run::start(cluster, &target, &options)?.exits_with(cluster, 0)?;
    let report = Report::load(&cluster.file("copy.json"))?;
    ensure!(
        report.ref_operations > 0 && report.faults["nothing"] == 1,
        "{report}"
    );
    ensure!(results(cluster)?.cleanup.removed_refs > 0);
    ensure!(refs == cluster.weir("ref list --json")?);
    Ok(())
}

fn outages_and_lost_writes_are_reported_per_fault(cluster: &mut SecureCluster) -> Result<()> {
    let own_instance = "$(grep -o 'rehearsal/[0-9a-f]*' results/events.jsonl)";
    let remove = format!("ref rm '*' --instance \"{own_instance}\" --yes --json > removed.json");
    let target = [
        route_target(cluster),
        fault("kill <one>", "kill -9 $(cat 1.pid)", "touch 1.start", 1),
        fault("lose refs", &cluster.weir_command(&remove), "true", 0),
        fault(
            "kill all",
            "kill -9 $(cat 0.pid) $(cat 1.pid) $(cat 2.pid)",
            "touch 0.start 1.start 2.start",
            3,
        ),
    ];
    let output = Run::start(cluster, &target.concat(), CREDENTIALS)?.exits_with(cluster, 1)?;
    let rehearsal = results(cluster)?;
    let [one, lose, all] = &rehearsal.faults[..] else {
        anyhow::bail!("{rehearsal:?}");
    };
    ensure!(one.requests > 0 && one.lost_writes == Some(0), "{one:?}");
    ensure!(all.lost_writes == Some(0), "{all:?}");
    // Nothing can succeed while the fault is held.
    ensure!(all.failed_requests > 0, "{all:?}");
    ensure!(
        all.longest_read_outage_ms > 2000 && all.longest_write_outage_ms > 2000,
        "{all:?}"
    );
    let removed = fs::read_to_string(cluster.file("removed.json"))?;
    let removed = removed.matches("urn:weir:rehearsal:").count() as u64;
    let lost = lose.lost_writes.context("the loss is unknown")?;
    // Each of the six writers may have repeated a push that was removed before its response.
    ensure!(
        lost > 0 && (lost..=lost + 6).contains(&removed),
        "{lost} of {removed}"
    );
    ensure!(
        output.contains(&format!("lost writes: {lost} of")),
        "{output}"
    );
    let picture = fs::read_to_string(cluster.file("results/timeline.svg"))?;
    ensure!(picture.contains("kill &lt;one&gt;"), "{picture}");
    ensure_refs_expired(cluster, &rehearsal)
}

fn an_interrupted_run_heals_and_cleans_up(cluster: &mut SecureCluster) -> Result<()> {
    let inject = "kill -STOP $(cat 2.pid); touch frozen";
    let heal = "kill -CONT $(cat 2.pid); rm frozen";
    let target = route_target(cluster) + &fault("freeze", inject, heal, 3600);
    let mut run = Run::start(cluster, &target, CREDENTIALS)?;
    let frozen = cluster.file("frozen");
    until("the fault", TIMEOUT, || {
        run.0.ensure_still_running()?;
        Ok(frozen.exists().then_some(()))
    })?;
    run.0.signal(Signal::INT)?;
    run.exits_with(cluster, 2)?;
    ensure!(!frozen.exists(), "the fault was not healed");
    let rehearsal = results(cluster)?;
    ensure!(rehearsal.interrupted);
    ensure!(rehearsal.faults[0].lost_writes.is_none(), "{rehearsal:?}");
    ensure_refs_expired(cluster, &rehearsal)
}

fn a_failed_injection_is_healed_and_ends_the_run(cluster: &mut SecureCluster) -> Result<()> {
    let target = [
        route_target(cluster),
        fault(
            "half",
            "touch half; echo no route to host; exit 9",
            "rm half",
            3600,
        ),
        fault("never", "touch injected", "true", 0),
    ];
    let output = Run::start(cluster, &target.concat(), CREDENTIALS)?.exits_with(cluster, 1)?;
    ensure!(output.contains("9): no route to host"), "{output}");
    ensure!(!cluster.file("half").exists() && !cluster.file("injected").exists());
    ensure_refs_expired(cluster, &results(cluster)?)
}

fn writes_end_at_the_limit(cluster: &mut SecureCluster) -> Result<()> {
    let waiting = fault("wait", "true", "true", 1).repeat(100);
    let target = format!("write_limit_mib = 1\n{}{waiting}", route_target(cluster));
    let output = Run::start(cluster, &target, CREDENTIALS)?.exits_with(cluster, 1)?;
    ensure!(output.contains("raise write_limit_mib"), "{output}");
    let written = results(cluster)?.written_bytes;
    ensure!((1 << 19..=1 << 20).contains(&written), "{written}");
    Ok(())
}

/// Returns the rules with their revisions, the purges, and the refs of another run.
fn foreign_state(cluster: &SecureCluster) -> Result<String> {
    let commands = [
        "access",
        "retention",
        "blob purges",
        "ref list --instance rehearsal/another-run --json",
    ];
    commands
        .into_iter()
        .map(|command| cluster.weir(command))
        .collect()
}

fn ensure_refs_expired(cluster: &SecureCluster, rehearsal: &Rehearsal) -> Result<()> {
    let count = rehearsal.cleanup.expired_refs;
    ensure!(count >= rehearsal.acknowledged_writes, "{rehearsal:?}");
    let uris = Vec::from_iter((0..count + 6).map(|key| format!("urn:weir:rehearsal:{key}")));
    // A node may serve a ref until it has applied the push that expires it.
    eventually("the refs to expire", TIMEOUT, || {
        for batch in uris.chunks(64) {
            ensure!(!cluster.serves(&rehearsal.instance, batch)?);
        }
        Ok(())
    })
}

/// Returns the start of a target file for an operator who has only a push token and ssh.
fn route_target(cluster: &SecureCluster) -> String {
    let healthy = cluster.weir_command(HEALTHY);
    format!("route = {:?}\nhealthy = {healthy:?}\n", cluster.route)
}

fn fault(name: &str, inject: &str, heal: &str, seconds: u32) -> String {
    format!(
        "[[fault]]\nname = {name:?}\ninject = {inject:?}\nheal = {heal:?}\nhold_seconds = {seconds}\n"
    )
}

fn results(cluster: &SecureCluster) -> Result<Rehearsal> {
    let report = Report::load(&cluster.file("results/report.json"))?;
    report.rehearsal.context("the report has no rehearsal")
}

/// A running `chaos run --target`, with neither `weir` nor cargo on its path.
struct Run(Process);

impl Run {
    fn start(cluster: &SecureCluster, target: &str, options: &str) -> Result<Run> {
        fs::write(cluster.file("target.toml"), target)?;
        let mut chaos = Command::new(program::chaos()?);
        chaos.args(["run", "--target", "target.toml", "--keep", "results"]);
        chaos.args(options.split(' '));
        chaos.current_dir(cluster.trial.dir());
        chaos.env_clear().env("PATH", "/usr/bin:/bin");
        let log = cluster.file("chaos.log");
        fs::write(&log, "")?;
        Process::spawn(&cluster.trial, "chaos", chaos, &log).map(Run)
    }

    /// Waits for the run to exit with `code`, and returns its output.
    fn exits_with(mut self, cluster: &mut SecureCluster, code: i32) -> Result<String> {
        let status = until("chaos to exit", TIMEOUT, || {
            cluster.start_requested_nodes()?;
            self.0.status()
        });
        let output = self.0.output();
        let status = status.with_context(|| output.clone())?;
        ensure!(status.code() == Some(code), "{status}:\n{output}");
        Ok(output)
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_rehearsal_measures_a_secure_cluster_and_touches_nothing_else() {
        Trial::run("rehearsal", 3 * TIMEOUT, |trial| {
            let mut cluster = SecureCluster::start(trial)?;
            for instance in FOREIGN_INSTANCES {
                cluster.push(instance, FIRST_URI)?;
            }
            fs::write(
                cluster.file("rules.toml"),
                "[[rule]]\nname = 'all'\nkeep = '1d'",
            )?;
            cluster.weir("retention set rules.toml")?;
            let before = foreign_state(&cluster)?;

            trial.step("missing credentials");
            missing_credentials_end_the_run_before_any_write(&mut cluster)?;
            trial.step("a file and flags of release 1.1");
            a_scenario_runs_on_listed_nodes_and_its_refs_are_deleted(&mut cluster)?;
            trial.step("faults");
            outages_and_lost_writes_are_reported_per_fault(&mut cluster)?;
            trial.step("Ctrl-C");
            an_interrupted_run_heals_and_cleans_up(&mut cluster)?;
            trial.step("a command that fails");
            a_failed_injection_is_healed_and_ends_the_run(&mut cluster)?;
            trial.step("the write limit");
            writes_end_at_the_limit(&mut cluster)?;

            let after = foreign_state(&cluster)?;
            ensure!(before == after, "before:\n{before}\nafter:\n{after}");
            for instance in FOREIGN_INSTANCES {
                ensure!(cluster.serves(instance, &[FIRST_URI.into()])?, "{instance}");
            }
            Ok(())
        });
    }
}
