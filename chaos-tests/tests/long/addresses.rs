//! Nodes whose addresses change.
//!
//! Protects: the nodes find each other again through any one known address or seed.

use std::time::Duration;

use anyhow::Result;
use weir_chaos_tests::{
    Trial,
    harness::fleet::{Fleet, Options},
    workloads::pinned_release::PinnedRelease,
};

const TIMEOUT: Duration = Duration::from_secs(400);

const ALL: [usize; 3] = [0, 1, 2];

/// Starts the stopped nodes, and waits until every node reaches every other.
fn restart(fleet: &mut Fleet) -> Result<()> {
    ALL.into_iter().try_for_each(|node| fleet.revive(node))?;
    fleet.wait_settled()
}

#[test]
fn nodes_find_each_other_through_one_known_address_or_one_seed() {
    Trial::run("addresses-moved", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let release = PinnedRelease::push(&fleet)?;

        trial.step("two nodes move, and the third keeps running");
        fleet.stop_all(&[0, 1])?;
        [0, 1]
            .into_iter()
            .try_for_each(|node| fleet.move_node(node))?;
        restart(&mut fleet)?;

        trial.step("two nodes move, and the third restarts");
        fleet.kill_all(&ALL)?;
        [1, 2]
            .into_iter()
            .try_for_each(|node| fleet.move_node(node))?;
        restart(&mut fleet)?;

        trial.step("each node moves to the address of another");
        fleet.kill_all(&ALL)?;
        fleet.exchange_ports(0, 1)?;
        fleet.exchange_ports(1, 2)?;
        restart(&mut fleet)?;

        trial.step("all nodes move, and have one seed");
        fleet.kill_all(&ALL)?;
        ALL.into_iter().try_for_each(|node| fleet.move_node(node))?;
        fleet.configure(format!("node.seeds=[{:?}]", fleet.node(2).peer()));
        restart(&mut fleet)?;
        release.pull(&fleet, 0)
    });
}
