//! Volumes are lost under real builds, and the cluster heals.

use std::time::Duration;

use weir_chaos_tests::{
    Trial,
    workloads::busy_cluster::{BUILD_LIMIT, BusyCluster},
};

/// Timeout of a trial, with a margin for an unoptimised binary on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(900);

/// Two volumes are lost without warning, one after the other.
#[test]
fn volumes_are_lost_and_the_cluster_heals() {
    Trial::run("life-loss", TIMEOUT, |trial| {
        let mut cluster = BusyCluster::start(trial)?;
        let first = cluster.pick(&[0, 1, 2]);
        cluster.lose(first)?;
        cluster.heal_without(first)?;
        cluster.builds.more(1, BUILD_LIMIT)?;

        let zone = cluster.fleet.node(first).zone.clone();
        cluster.add(&zone)?;
        cluster.fleet.wait_settled()?;

        let old: Vec<usize> = (0..3).filter(|index| *index != first).collect();
        let second = cluster.pick(&old);
        cluster.lose(second)?;
        cluster.heal_without(second)?;
        cluster.builds.more(1, BUILD_LIMIT)?;
        cluster.finish()
    });
}
