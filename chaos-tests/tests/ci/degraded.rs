//! Builds against a cluster without a quorum, without free space, or with few file descriptors.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Resource, prlimit};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        process::leave_spare_descriptors,
        support::{run_weir, weir_fails},
        wait::until,
    },
    workloads::{
        buildstream::{BuildStream, Machine, Project, Release, Remotes, SourceKind},
        client::fill,
    },
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a machine with the configuration that `weir client-config` prints on the first node.
fn machine(fleet: &Fleet, bst: &BuildStream, name: &str) -> Result<Machine> {
    let machine = Machine::new(fleet.trial(), bst, name, &Remotes::none())?;
    machine.paste(&run_weir(fleet, 0, &["client-config"])?)?;
    Ok(machine)
}

/// The first node is the only voter and stays the leader, but every upload needs the other node.
#[test]
fn a_build_succeeds_without_a_write_quorum_of_volumes() {
    Trial::run("degraded-no-volumes", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = Project::for_trial(trial, SourceKind::Local, 4202)?;
        let options = Options {
            nodes: 2,
            ..Options::plain()
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let remotes = Remotes::everything(&fleet.node(0).client);
        let builder = Machine::new(trial, &bst, "builder", &remotes)?;
        fleet.kill(1);
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Build", 3, 0)
    });
}

/// The spare descriptors are enough for the probe's own calls, but not for the uploads of a build.
#[test]
fn the_push_probe_fails_while_its_node_or_a_needed_one_has_few_descriptors() {
    Trial::run("degraded-few-descriptors", TIMEOUT, |trial| {
        let options = Options {
            nodes: 2,
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        for victim in [0, 1] {
            until("a push probe that passes", STEP_TIMEOUT, || {
                Ok(fleet.passes_push_probe(0)?.then_some(()))
            })?;
            let pid = fleet.node(victim).pid().context("the node has ended")?;
            let pid = Pid::from_raw(pid.try_into()?).context("the process ID is zero")?;
            let before = leave_spare_descriptors(pid, 3)?;
            ensure!(!fleet.passes_push_probe(0)?, "node {victim} passed");
            prlimit(Some(pid), Resource::Nofile, before)?;
        }
        ensure!(fleet.passes_push_probe(0)?, "the probe still fails");
        Ok(())
    });
}

#[test]
fn a_full_cache_fails_no_build_with_the_printed_configuration() {
    Trial::run("degraded-full", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = Project::for_trial(trial, SourceKind::Archive, 4203)?;
        let options = Options {
            nodes: 1,
            settings: vec![
                "store.segment_bytes=4MiB".into(),
                "store.capacity=32MiB".into(),
            ],
            may_fill: true,
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        fill(&fleet.node(0).client, 4203)?;
        let builder = machine(&fleet, &bst, "builder")?;
        builder.source_track(&project, "src.bst")?;
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Build", 3, 0)
    });
}

mod long {
    use super::*;

    /// When told to, the last node of three serves what was pushed, even after a restart, and reports
    /// other refs as misses. A build that tries to push gets a warning, and succeeds.
    #[test]
    #[ignore = "long"]
    fn a_build_succeeds_through_the_last_node() {
        Trial::run("degraded-last-node", TIMEOUT, |trial| {
            let bst = BuildStream::install(trial, Release::Two)?;
            let project = Project::for_trial(trial, SourceKind::Local, 4201)?;
            let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
            let builder = machine(&fleet, &bst, "builder")?;
            let reader = machine(&fleet, &bst, "reader")?;
            builder
                .build(&project, "app.bst")?
                .ensure_counts("Push", 3, 0)?;
            let built = builder.checkout(&project, "app.bst")?;
            fleet.wait_settled()?;
            run_weir(&fleet, 0, &["ready", "--quorum"])?;
            // Without ACME, the command fails instead of waiting.
            let certificate = ["ready", "--certificate", "--wait", "1h"];
            weir_fails(&fleet, 0, &certificate, "has no acme.domains")?;

            fleet.kill_all(&[1, 2])?;
            fleet.stop(0)?;
            fleet.start_node(0)?;
            run_weir(&fleet, 0, &["ready", "--wait", "60s"])?;
            ensure!(fleet.get(0, "/readyz/quorum")?.0 == 503);
            ensure!(run_weir(&fleet, 0, &["ready", "--quorum"]).is_err());
            run_weir(
                &fleet,
                0,
                &["settings", "set", "refs.reads=available", "--local"],
            )?;

            reader
                .build(&project, "app.bst")?
                .ensure_counts("Pull", 1, 0)?;
            tree::same(&built, &reader.checkout(&project, "app.bst")?)?;
            project.change()?;
            reader
                .build(&project, "app.bst")?
                .ensure_counts("Build", 2, 1)?;
            let log = fs::read_to_string(trial.dir().join("machines/reader/bst-1.log"))?;
            ensure!(log.contains("this cache cannot accept pushes now"), "{log}");
            let (_, metrics) = fleet.get(0, "/metrics")?;
            let counter = "weir_unconfirmed_ref_misses_total{reason=\"no_quorum\"} ";
            let count = metrics.lines().find_map(|line| line.strip_prefix(counter));
            ensure!(count.is_some_and(|count| count != "0"), "{count:?}");

            fleet.start_all(&[1, 2])?;
            until("the quorum to be back", STEP_TIMEOUT, || {
                Ok((fleet.get(0, "/readyz/quorum")?.0 == 200).then_some(()))
            })
        });
    }
}
