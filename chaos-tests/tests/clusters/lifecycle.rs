//! Volumes are lost under real builds, and the cluster heals.

use std::time::Duration;

use weir_chaos_tests::{
    Trial,
    scene::{BUILD_LIMIT, Scene},
};

/// A trial, with an unoptimised program on a busy machine. Bounds a hang.
const LIMIT: Duration = Duration::from_secs(900);

/// One volume after another is lost, each without warning.
#[test]
fn volumes_are_lost_and_the_cluster_heals() {
    Trial::run("life-loss", LIMIT, |trial| {
        let mut scene = Scene::start(trial)?;
        let first = scene.pick(&[0, 1, 2]);
        scene.lose(first)?;
        scene.heal_without(first)?;
        scene.builds.more(1, BUILD_LIMIT)?;

        let zone = scene.fleet.node(first).zone.clone();
        scene.add(&zone)?;
        scene.fleet.wait_settled()?;

        let old: Vec<usize> = (0..3).filter(|index| *index != first).collect();
        let second = scene.pick(&old);
        scene.lose(second)?;
        scene.heal_without(second)?;
        scene.builds.more(1, BUILD_LIMIT)?;
        scene.finish()
    });
}
