//! Membership changes under real builds: nodes join, drain, are replaced, and all of them are
//! killed at once.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    fleet::Fleet,
    scene::{BUILD_LIMIT, Scene},
};

/// A trial, with an unoptimised program on a busy machine. Bounds a hang.
const LIMIT: Duration = Duration::from_secs(900);

/// Three nodes become five and three again; one of these is replaced, and in
/// the end all of them are killed at once.
#[test]
fn nodes_join_drain_are_replaced_and_all_are_killed() {
    Trial::run("life-members", LIMIT, |trial| {
        let mut scene = Scene::start(trial)?;
        scene.add("a")?;
        scene.add("b")?;
        scene.fleet.wait_settled()?;
        scene.builds.more(1, BUILD_LIMIT)?;

        for replicas in ["replicas=2", "replicas=3"] {
            scene.fleet.set(replicas)?;
            scene.fleet.wait_settled()?;
        }

        for _ in 0..2 {
            let mut old = scene.fleet.members();
            old.retain(|number| *number < 3);
            let leaver = scene.pick(&old);
            scene.leave(leaver)?;
        }
        scene.fleet.wait_settled()?;
        scene.builds.more(1, BUILD_LIMIT)?;

        let replaced = scene.pick(&scene.fleet.members());
        let before = id(&scene.fleet, replaced)?;
        scene.lose(replaced)?;
        scene.fleet.join(replaced)?;
        scene.fleet.start_all(&[replaced])?;
        scene.fleet.wait_settled()?;
        ensure!(
            id(&scene.fleet, replaced)? != before,
            "the old id came back"
        );
        scene.gate.open(&scene.client(replaced));

        let members = scene.fleet.members();
        for number in &members {
            scene.gate.close(&scene.client(*number), BUILD_LIMIT)?;
        }
        scene.fleet.kill_all(&members)?;
        scene.fleet.start_all(&members)?;
        scene.fleet.wait_settled()?;
        for number in &members {
            scene.gate.open(&scene.client(*number));
        }
        scene.builds.more(1, BUILD_LIMIT)?;
        scene.finish()
    });
}

/// The id of a node, as its data directory has it.
fn id(fleet: &Fleet, number: usize) -> Result<String> {
    let file = fleet.node(number).data().join("node.json");
    let text = std::fs::read(&file).with_context(|| file.display().to_string())?;
    let identity: serde_json::Value = serde_json::from_slice(&text)?;
    Ok(identity["node"].to_string())
}
