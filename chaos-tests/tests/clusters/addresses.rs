//! Nodes whose addresses change.
//!
//! Protects: they find each other through any one known address or seed, and a wrong address is
//! refused at the join or can be corrected afterwards.

use std::time::Duration;

use anyhow::Result;
use weir_chaos_tests::{
    Trial,
    fleet::{Fleet, Options},
};

use crate::pinned_release::PinnedRelease;

/// Bounds for a hang.
const LIMIT: Duration = Duration::from_secs(400);
const STEP_LIMIT: Duration = Duration::from_secs(60);

const ALL: [usize; 3] = [0, 1, 2];

/// Starts the stopped nodes, and waits until every node reaches every other.
fn restart(fleet: &mut Fleet) -> Result<()> {
    ALL.into_iter().try_for_each(|node| fleet.revive(node))?;
    fleet.wait_settled()
}

#[test]
fn nodes_find_each_other_through_one_known_address_or_one_seed() {
    Trial::run("addresses-moved", LIMIT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let release = PinnedRelease::push(&fleet)?;

        trial.step("two move, and the third keeps running");
        fleet.stop_all(&[0, 1])?;
        [0, 1]
            .into_iter()
            .try_for_each(|node| fleet.move_node(node))?;
        restart(&mut fleet)?;

        trial.step("two move, and the third restarts");
        fleet.kill_all(&ALL)?;
        [1, 2]
            .into_iter()
            .try_for_each(|node| fleet.move_node(node))?;
        restart(&mut fleet)?;

        trial.step("all move, each to the address of another");
        fleet.kill_all(&ALL)?;
        fleet.exchange_ports(0, 1)?;
        fleet.exchange_ports(1, 2)?;
        restart(&mut fleet)?;

        trial.step("all move, and have one seed");
        fleet.kill_all(&ALL)?;
        ALL.into_iter().try_for_each(|node| fleet.move_node(node))?;
        fleet.configure(format!("node.seeds=[{:?}]", fleet.node(2).peer()));
        restart(&mut fleet)?;
        release.pull(&fleet, 0)
    });
}

#[test]
fn an_address_that_leads_to_another_node_is_refused_and_a_wrong_one_can_be_corrected() {
    Trial::run("addresses-joining", LIMIT, |trial| {
        let options = Options {
            nodes: 1,
            ..Options::plain()
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let new = fleet.make()?;
        let mut words = fleet.with_config("join", new);
        words.extend(["--node".into(), fleet.node(0).admin.clone()]);
        let wrong = format!("advertise.peer={}", fleet.node(0).peer());
        words.extend(["--set".into(), wrong]);
        fleet.weir_refused(new, &words, "leads to another node", STEP_LIMIT)?;

        // The cluster calls the address of the join, at which the node never starts.
        fleet.join(new)?;
        fleet.move_node(new)?;
        fleet.start_node(new)?;
        fleet.wait_settled()
    });
}
