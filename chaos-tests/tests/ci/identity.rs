//! Node identity: a removed node cannot return, a copy of a node cannot take part alongside or
//! after the original, and two clusters never merge.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::invariants::acknowledged,
    harness::{
        fleet::{Fleet, Options, row},
        support::{copy_dir, ensure_contains},
        wait::until,
    },
    workloads::load::{Load, LoadResult},
};

const TIMEOUT: Duration = Duration::from_secs(600);

/// Timeout for the pushes of a load to be acknowledged. Only a hang reaches it.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of pushes in each round.
const PUSHES: usize = 15;

fn three_nodes(trial: &Trial) -> Result<Fleet> {
    Fleet::on_loopback(trial, Options::plain())
}

/// Pushes through these nodes, and returns the result of the load.
fn push(trial: &Trial, fleet: &Fleet, through: &[usize], seed: u64) -> Result<LoadResult> {
    trial.step(format!(
        "pushing through {} nodes, seed {seed}",
        through.len()
    ));
    let urls = through
        .iter()
        .map(|number| fleet.node(*number).client.clone());
    let load = Load::push_each_once(urls.collect(), seed)?;
    load.reach_pushes(PUSHES, STEP_TIMEOUT)?;
    load.finish()
}

/// Fails unless each of these nodes serves everything that each load pushed.
fn ensure_served(fleet: &Fleet, nodes: &[usize], loads: &[&LoadResult]) -> Result<()> {
    for number in nodes {
        for done in loads {
            acknowledged::check(done, &fleet.node(*number).client)?;
        }
    }
    Ok(())
}

mod long {
    use super::*;

    /// A second `init` or `join` never changes an existing node.
    #[test]
    #[ignore = "long"]
    fn init_and_join_reject_the_directory_of_an_existing_node() {
        Trial::run("identity-twice", TIMEOUT, |trial| {
            let mut fleet = three_nodes(trial)?;
            let done = push(trial, &fleet, &[0, 1, 2], 6001)?;
            let identity = fleet.node(1).data().join("node.json");
            let before = fs::read(&identity)?;
            let init = fleet.with_config("init", 1);
            let serve = fleet.with_config("serve", 1);
            let mut join = fleet.with_config("join", 1);
            join.extend(["--node".into(), fleet.node(0).admin.clone()]);
            let ensure_rejected = |fleet: &Fleet, words: &[String], reason| {
                fleet.weir_rejected(1, words, reason, STEP_TIMEOUT)
            };
            ensure_rejected(&fleet, &init, "already holds node")?;
            ensure_rejected(&fleet, &serve, "in use by another process")?;
            fleet.kill(1);
            ensure_rejected(&fleet, &init, "start it with `weir serve`")?;
            ensure_rejected(&fleet, &join, "already holds node")?;
            ensure!(fs::read(&identity)? == before, "the identity was changed");
            fleet.start_all(&[1])?;
            ensure_served(&fleet, &[0, 1, 2], &[&done])
        });
    }

    /// A node that was removed while it was down reports the removal at its next start.
    #[test]
    #[ignore = "long"]
    fn a_removed_node_can_return_only_as_a_new_node() {
        Trial::run("identity-removed", TIMEOUT, |trial| {
            let mut fleet = three_nodes(trial)?;
            let before = push(trial, &fleet, &[0, 1, 2], 6002)?;
            fleet.kill(2);
            fleet.remove_dead(2)?;
            fleet.wait_settled()?;
            let after = push(trial, &fleet, &[0, 1], 6003)?;
            for _ in 0..2 {
                ensure_contains(&fleet.start_rejected(2)?, "was removed from the cluster")?;
            }
            let status = fleet.status(0)?;
            ensure!(row(&status, "n3").is_null(), "n3 is back: {status}");
            fleet.wait_settled()?;
            ensure_served(&fleet, &[0, 1], &[&before, &after])?;
            // The same machine can join as a new node.
            fleet.erase(2)?;
            fleet.join(2)?;
            fleet.start_all(&[2])?;
            fleet.wait_settled()?;
            ensure_served(&fleet, &[2], &[&before, &after])
        });
    }

    /// A voter that has forgotten its votes and log entries could elect a leader that is missing
    /// acknowledged refs.
    #[test]
    #[ignore = "long"]
    fn a_rolled_back_voter_is_rejected_and_no_push_is_lost() {
        Trial::run("identity-rollback", TIMEOUT, |trial| {
            let mut fleet = three_nodes(trial)?;
            let first = push(trial, &fleet, &[0, 1, 2], 6004)?;
            let victim = 0;
            fleet.kill(victim);
            let data = fleet.node(victim).data();
            let old = data.with_extension("old");
            let new = data.with_extension("new");
            copy_dir(&data, &old).context("copying the data directory")?;
            fleet.start_all(&[victim])?;
            fleet.wait_settled()?;
            let second = push(trial, &fleet, &[0, 1, 2], 6005)?;
            fleet.kill(victim);
            fs::rename(&data, &new)?;
            fs::rename(&old, &data)?;

            let printed = fleet.start_rejected(victim)?;
            ensure_contains(&printed, "is an older copy")?;
            ensure_contains(&printed, "weir join")?;
            // The copy is also rejected when only one other node runs, with which it could form a
            // majority.
            fleet.kill(1);
            ensure_contains(&fleet.start_rejected(victim)?, "is an older copy")?;
            fleet.start_all(&[1])?;
            let third = push(trial, &fleet, &[1, 2], 6006)?;
            ensure_served(&fleet, &[1, 2], &[&first, &second, &third])?;

            // With its current data directory back, the node works again.
            fs::rename(&data, &old)?;
            fs::rename(&new, &data)?;
            fleet.start_all(&[victim])?;
            fleet.wait_settled()?;
            ensure_served(&fleet, &[0, 1, 2], &[&first, &second, &third])
        });
    }

    /// Two clusters have nodes with the same names, and one node of each takes the address of its
    /// counterpart.
    #[test]
    #[ignore = "long"]
    fn clusters_with_swapped_node_addresses_do_not_merge() {
        Trial::run("identity-swap", TIMEOUT, |trial| {
            let mut one = three_nodes(trial)?;
            let other = Options {
                directory: "other",
                ..Options::plain()
            };
            let mut two = Fleet::on_loopback(trial, other)?;
            let ours = push(trial, &one, &[0, 1, 2], 6007)?;
            let theirs = push(trial, &two, &[0, 1, 2], 6008)?;
            one.kill(2);
            two.kill(2);
            Fleet::swap_ports((&mut one, 2), (&mut two, 2))?;
            // A node of the second cluster now responds at the address of the first cluster's n3.
            two.start_all(&[2])?;
            let ours_later = push(trial, &one, &[0, 1], 6009)?;
            until(
                "n3 to be down although another node has its address",
                STEP_TIMEOUT,
                || {
                    let status = one.status(0);
                    let is_down = status.is_ok_and(|status| row(&status, "n3")["state"] == "down");
                    Ok(is_down.then_some(()))
                },
            )?;
            two.wait_settled()?;
            acknowledged::check_absent(&ours_later, &two.node(2).client)?;
            one.start_all(&[2])?;
            one.wait_settled()?;
            let theirs_later = push(trial, &two, &[0, 1, 2], 6010)?;
            ensure_served(&one, &[0, 1, 2], &[&ours, &ours_later])?;
            ensure_served(&two, &[0, 1, 2], &[&theirs, &theirs_later])?;
            for index in 0..3 {
                for done in [&ours, &ours_later] {
                    acknowledged::check_absent(done, &two.node(index).client)?;
                }
                for done in [&theirs, &theirs_later] {
                    acknowledged::check_absent(done, &one.node(index).client)?;
                }
            }
            Ok(())
        });
    }
}
