//! Rolling upgrades under real builds, and back: from the last release of weir to this version, and
//! from this one to the next.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    fleet::Options,
    last_release, next_version, program,
    scene::{BUILD_LIMIT, Scene},
    wait::until,
};

/// A trial builds a program, and starts nine nodes one after the other.
const LIMIT: Duration = Duration::from_secs(2_400);

/// Limit of one command.
const COMMAND_LIMIT: Duration = Duration::from_secs(60);

/// Limit until copies have been compared after the start of a node.
const SAFE_LIMIT: Duration = Duration::from_secs(120);

const NODES: [usize; 3] = [0, 1, 2];

/// Upgrades a node as an operator does: waits until `weir status` calls it safe to stop, and starts
/// it again with another program.
fn change(scene: &mut Scene, number: usize, weir: Option<&Path>) -> Result<()> {
    let name = scene.fleet.node(number).name.clone();
    until(format!("{name} is safe to stop"), SAFE_LIMIT, || {
        let status = scene.fleet.status(number)?;
        let safe = status["safe_to_stop"].as_array().context("no list")?;
        Ok(safe.iter().any(|one| *one == *name).then_some(()))
    })?;
    let client = scene.client(number);
    scene.gate.close(&client, BUILD_LIMIT)?;
    scene.fleet.stop(number)?;
    scene.fleet.set_program(number, weir);
    scene.fleet.start_all(&[number])?;
    scene.gate.open(&client);
    Ok(())
}

/// Runs a command on the machine of the first node.
fn weir(scene: &Scene, words: &[&str]) -> Result<String> {
    let admin = scene.fleet.node(0).admin.clone();
    scene
        .fleet
        .weir(0, &[words, &["--node", &admin]].concat(), COMMAND_LIMIT)
}

/// The same, and insists that it is refused for this reason.
fn refused(scene: &Scene, words: &[&str], why: &str) -> Result<()> {
    let admin = scene.fleet.node(0).admin.clone();
    let words = [words, &["--node", &admin]].concat();
    scene.fleet.weir_refused(0, &words, why, COMMAND_LIMIT)
}

/// Node by node to the next version and back, forth again, and for good. A new format is used
/// from the last step on, and not sooner.
#[test]
fn a_cluster_is_upgraded_and_goes_back_while_builds_go_on() {
    Trial::run("upgrade", LIMIT, |trial| {
        let next = next_version::build(trial)?;
        let mut scene = Scene::start(trial)?;

        change(&mut scene, 0, Some(&next))?;
        scene.builds.more(1, BUILD_LIMIT)?;
        refused(&scene, &["finalize"], "upgrade all nodes first")?;
        for number in [1, 2] {
            change(&mut scene, number, Some(&next))?;
        }
        let greet = ["settings", "set", "greeting=hello"];
        refused(&scene, &greet, "needs cluster version")?;
        scene.builds.more(1, BUILD_LIMIT)?;

        trial.step("back again");
        for number in NODES {
            change(&mut scene, number, None)?;
        }
        scene.builds.more(1, BUILD_LIMIT)?;

        trial.step("for good");
        for number in NODES {
            change(&mut scene, number, Some(&next))?;
        }
        let status = weir(&scene, &["status"])?;
        ensure!(status.contains("weir finalize"), "{status}");
        weir(&scene, &["finalize"])?;
        weir(&scene, &greet)?;
        scene.builds.more(1, BUILD_LIMIT)?;

        shut_out_older_program(&mut scene, &next)?;
        scene.finish()
    });
}

/// The same from the real program of the last release. What it built and pinned is pulled at the end.
#[test]
fn the_last_release_is_upgraded_and_comes_back_while_builds_go_on() {
    Trial::run("upgrade-release", LIMIT, |trial| {
        let present = program::weir(trial)?;
        let options = Options {
            program: Some(last_release::program(trial)?),
            ..Options::plain()
        };
        let mut scene = Scene::start_with(trial, options)?;
        weir(
            &scene,
            &["ref", "pin", "--element", "app.bst", "--note", "a release"],
        )?;
        let version =
            |scene: &Scene| anyhow::Ok(scene.fleet.status(0)?["cluster_version"].as_u64());
        let released = version(&scene)?;

        for (step, program) in [
            ("forward", Some(&*present)),
            ("back again", None),
            ("for good", Some(&*present)),
        ] {
            trial.step(step);
            for number in NODES {
                change(&mut scene, number, program)?;
                scene.builds.more(1, BUILD_LIMIT)?;
            }
            ensure!(
                version(&scene)? == released,
                "the cluster version has changed"
            );
        }
        weir(&scene, &["finalize"])?;
        scene.builds.more(1, BUILD_LIMIT)?;
        let pinned = weir(&scene, &["ref", "show", "--pinned"])?;
        ensure!(pinned.contains("a release"), "{pinned}");

        // Unless this version adds nothing that needs a cluster version.
        if version(&scene)? != released {
            shut_out_older_program(&mut scene, &present)?;
        }
        scene.finish()
    });
}

/// Checks that the program with which the fleet began is refused, and goes on with `newer`.
fn shut_out_older_program(scene: &mut Scene, newer: &Path) -> Result<()> {
    let client = scene.client(1);
    scene.gate.close(&client, BUILD_LIMIT)?;
    scene.fleet.stop(1)?;
    scene.fleet.set_program(1, None);
    let log = scene.fleet.start_refused(1)?;
    ensure!(log.contains("start a newer one"), "{log}");
    scene.fleet.set_program(1, Some(newer));
    scene.fleet.start_all(&[1])?;
    scene.gate.open(&client);
    Ok(())
}
