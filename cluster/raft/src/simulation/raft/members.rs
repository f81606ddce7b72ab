//! Tests of members that leave, are replaced, or return as an older copy of themselves.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weir_metadata::{Command, LIVE_EPOCHS, consensus::Consensus};
use weir_replication::peer::{Peers, client::GrpcPeers, dial::Dial, identity::RemovalNotice};

use super::{barred, check, id_of, leader, raft_of, set_ref, until};
use crate::{
    Barred,
    simulation::{cluster::Cluster, network::address, node, operator, recorder::Recorder},
};

/// Replaces a dead node with a new one, and returns the new node's number.
async fn replace(cluster: &Cluster, dead: usize) -> usize {
    let number = cluster.add(None);
    let old = id_of(cluster, dead);
    let (id, mut member) = {
        let identity = &cluster.nodes()[&number].identity;
        (identity.id, identity.member.clone())
    };
    member.name = cluster.state().members[&old].name.clone();
    cluster.agree(Command::Replace { old, id, member }).await;
    cluster.start(number).await;
    number
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_leader_that_drains_hands_over_and_leaves_without_loss() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let (key, command) = set_ref("before", 1);
            cluster.agree(command).await;
            let leader = leader(&cluster);
            let id = id_of(&cluster, leader);
            let other = raft_of(&cluster, (leader + 1) % 3);
            let term = other.roles().term;
            cluster.agree(Command::Drain { id, on: true }).await;
            until("another leads", async || {
                other.roles().leader.is_some_and(|leader| leader != id)
            })
            .await;
            let roles = other.roles();
            let once = "one election, called by the old leader";
            assert_eq!(roles.term, term + 1, "{once}");
            assert_eq!(roles.voters.len(), 3, "nobody can vote in its place");
            // A fourth node joins and replaces it as a voter.
            operator::join(&cluster).await;
            until("the new node votes and the old one does not", async || {
                let roles = other.roles();
                roles.voters.len() == 3 && !roles.voters.contains(&id)
            })
            .await;
            cluster.agree(Command::Remove { id, force: true }).await;
            assert_eq!(barred(&cluster, leader).await, Barred::Removed { node: id });
            until("it is out of Raft", async || {
                let roles = other.roles();
                !roles.learners.contains(&id) && !roles.voters.contains(&id)
            })
            .await;
            cluster.retire(leader);
            for number in cluster.running() {
                let node = raft_of(&cluster, number);
                node.barrier().await.unwrap();
                assert!(node.applied_ref(&key).unwrap().is_some());
            }
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_leader_that_is_removed_leaves_voters_behind() {
        check(|cluster| async move {
            // In a cluster of two nodes, remove the sole voter.
            cluster.begin(2).await;
            let leader = leader(&cluster);
            let id = id_of(&cluster, leader);
            let other = 1 - leader;
            cluster.agree(Command::Remove { id, force: true }).await;
            assert_eq!(barred(&cluster, leader).await, Barred::Removed { node: id });
            cluster.retire(leader);
            let (other, other_id) = (raft_of(&cluster, other), id_of(&cluster, other));
            until("the other leads alone", async || {
                let roles = other.roles();
                roles.leader == Some(other_id) && roles.voters == [other_id]
            })
            .await;
            cluster.agree(set_ref("after", 1).1).await;
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_dead_voter_is_replaced_and_its_old_data_disturbs_nobody() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let leader = leader(&cluster);
            let dead = (leader + 1) % 3;
            let id = id_of(&cluster, dead);
            cluster.end(dead, false);
            let new = replace(&cluster, dead).await;
            let new = id_of(&cluster, new);
            until("the new node votes in its place", async || {
                cluster.running().into_iter().all(|number| {
                    let roles = raft_of(&cluster, number).roles();
                    roles.voters.contains(&new)
                        && !roles.voters.contains(&id)
                        && !roles.learners.contains(&id)
                        && roles.voters.len() == 3
                })
            })
            .await;
            let roles = raft_of(&cluster, leader).roles();
            // The dead node restarts with its old data.
            cluster.start(dead).await;
            assert_eq!(barred(&cluster, dead).await, Barred::Removed { node: id });
            cluster.agree(set_ref("after", 1).1).await;
            let after = raft_of(&cluster, leader).roles();
            assert_eq!((after.term, after.leader), (roles.term, roles.leader));
        });
    }

    #[test]
    #[ignore = "long"]
    fn spreading_voters_over_zones_never_costs_the_majority() {
        // `silence` is the number of seconds since two voters died.
        for silence in [0, 12] {
            check(|cluster| async move {
                cluster.begin(5).await;
                let node = raft_of(&cluster, 0);
                until("all vote", async || node.roles().voters.len() == 5).await;
                sleep(Duration::from_secs(2)).await;
                cluster.end(2, false);
                cluster.end(4, false);
                sleep(Duration::from_secs(silence)).await;
                // Now the live nodes share one zone, and each dead node is alone in its zone.
                let relabel = Command::Relabel {
                    id: id_of(&cluster, 1),
                    zone: "z0".into(),
                    host: "moved".into(),
                    weight: 1,
                };
                node.propose(relabel).await.unwrap();
                sleep(Duration::from_secs(2)).await;
                node.propose(set_ref("after", 1).1).await.unwrap();
            });
        }
    }

    #[test]
    #[ignore = "long"]
    fn a_node_that_was_away_while_all_others_were_replaced_comes_back() {
        check(|cluster| async move {
            cluster.begin(5).await;
            cluster.end(4, false);
            for dead in 0..4 {
                cluster.retire(dead);
                let new = id_of(&cluster, replace(&cluster, dead).await);
                let other = raft_of(&cluster, cluster.running()[0]);
                until("the new node votes", async || {
                    other.roles().voters.contains(&new)
                })
                .await;
                sleep(Duration::from_secs(2)).await;
            }
            cluster.start(4).await;
            let returned = cluster.process(4).expect("it runs");
            until("it takes part", async || returned.has_announced()).await;
        });
    }

    /// The node's log names two dead voters and itself, but it completes a majority of the five.
    #[test]
    #[ignore = "long"]
    fn a_node_that_was_away_while_voters_were_added_helps_them_to_elect_a_leader() {
        check(|cluster| async move {
            cluster.begin(3).await;
            cluster.end(1, false);
            for _ in 0..2 {
                operator::join(&cluster).await;
            }
            for number in [3, 4] {
                let added = raft_of(&cluster, number);
                until("five vote", async || added.roles().voters.len() == 5).await;
            }
            let (key, command) = set_ref("while-away", 1);
            cluster.agree(command).await;
            for number in [3, 4] {
                raft_of(&cluster, number).barrier().await.unwrap();
            }
            cluster.end(0, false);
            cluster.end(2, false);
            cluster.start(1).await;
            let returned = raft_of(&cluster, 1);
            until("there is a leader", async || {
                returned.barrier().await.is_ok()
            })
            .await;
            assert!(returned.applied_ref(&key).unwrap().is_some());
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_follower_that_is_removed_ends_and_is_refused_by_the_others() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let leader = leader(&cluster);
            let follower = (leader + 1) % 3;
            let id = id_of(&cluster, follower);
            let states = raft_of(&cluster, follower).state();
            cluster.agree(Command::Remove { id, force: true }).await;
            let removed = Barred::Removed { node: id };
            assert_eq!(barred(&cluster, follower).await, removed);
            // Its calls to the other nodes also report that it was removed.
            let removal_notice = RemovalNotice::default();
            let dial = cluster.network.dial(follower, CancellationToken::new());
            let peers = GrpcPeers::new(id, states, dial).listening(removal_notice.clone());
            let leader = id_of(&cluster, leader);
            until("another node rejects it", async || {
                let response = peers.report(leader).await;
                response.is_err_and(|error| error.to_string().contains("was removed"))
            })
            .await;
            removal_notice.heard().await;
        });
    }

    #[test]
    #[ignore = "long"]
    fn an_older_copy_of_a_directory_is_refused() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let leader = leader(&cluster);
            let victim = (leader + 1) % 3;
            let copy = || cluster.process(victim).expect("it runs").copy_volume();
            let early = copy();
            // Use a copy from before a start that the node announced.
            cluster.end(victim, false);
            cluster.start(victim).await;
            cluster.converge().await;
            let late = copy();
            for number in 0..20 {
                cluster.agree(set_ref("later", number).1).await;
            }
            raft_of(&cluster, victim).barrier().await.unwrap();
            cluster.end(victim, false);
            let roles = raft_of(&cluster, leader).roles();
            for (copy, expected) in [(early, "has started since"), (late, "on disk before")] {
                let process = cluster.start_copy(victim, copy).await;
                let process = process.expect("the copy can be read");
                until("it is rejected", async || process.barred().is_some()).await;
                let reason = process.barred().expect("it is").to_string();
                assert!(
                    reason.contains(expected) && reason.contains("weir join"),
                    "{reason}"
                );
                process.end(false);
            }
            let after = raft_of(&cluster, leader).roles();
            assert_eq!((after.term, after.leader), (roles.term, roles.leader));
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_copy_from_when_the_node_was_alone_ends_when_another_voter_calls() {
        check(|cluster| async move {
            cluster.begin(1).await;
            let copy = cluster.process(0).expect("it runs").copy_volume();
            operator::join(&cluster).await;
            operator::join(&cluster).await;
            cluster.converge().await;
            cluster.end(0, false);
            // Until then the copy is its own leader, which must not enter the cluster's record.
            let identity = Arc::clone(&cluster.nodes()[&0].identity);
            let apart = Recorder::new();
            let process = node::start(&identity, copy, &cluster.network, &apart).await;
            let process = process.expect("the copy can be read");
            until("it is rejected", async || process.barred().is_some()).await;
            let reason = process.barred().expect("it is");
            assert!(matches!(reason, Barred::Outdated { .. }), "{reason}");
            assert!(reason.to_string().contains("is unknown to it"), "{reason}");
            process.end(false);
            cluster.network.close(0);
            cluster.agree(set_ref("after", 1).1).await;
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_node_that_finds_nobody_waits_and_goes_on_with_a_majority() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let (key, command) = set_ref("kept", 1);
            cluster.agree(command).await;
            raft_of(&cluster, 0).barrier().await.unwrap();
            for number in 0..3 {
                cluster.end(number, false);
            }
            cluster.start(0).await;
            let has_announced = |number| {
                let process = cluster.process(number);
                process.is_some_and(|process| process.has_announced())
            };
            let term = raft_of(&cluster, 0).roles().term;
            let dials = cluster.network.dials();
            until("it has checked in several times", async || {
                cluster.network.dials() > dials + 6
            })
            .await;
            assert!(!has_announced(0));
            let now = raft_of(&cluster, 0).roles().term;
            assert_eq!(now, term, "it called no election");
            // Two nodes are a majority, so they check in with each other and continue.
            cluster.start(1).await;
            until("both go on", async || has_announced(0) && has_announced(1)).await;
            assert!(raft_of(&cluster, 0).applied_ref(&key).unwrap().is_some());
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_node_that_waits_for_an_epoch_does_not_fill_the_log() {
        check(|cluster| async move {
            cluster.begin(2).await;
            let leader = leader(&cluster);
            cluster.end(1 - leader, false);
            for number in 1..LIVE_EPOCHS {
                let relabel = Command::Relabel {
                    id: id_of(&cluster, leader),
                    zone: "z0".into(),
                    host: format!("host-{number}"),
                    weight: 1,
                };
                cluster.agree(relabel).await;
            }
            operator::join(&cluster).await;
            let applied = || raft_of(&cluster, leader).roles().last_applied;
            let before = applied();
            sleep(Duration::from_secs(10)).await;
            assert!(applied() < before + 20, "from {before} to {}", applied());
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_name_that_led_to_another_node_is_looked_up_again() {
        check(|cluster| async move {
            cluster.begin(2).await;
            let dial = cluster.network.dial(0, CancellationToken::new());
            let looked_up = Arc::new(AtomicUsize::new(0));
            let count = Arc::clone(&looked_up);
            // The name resolves to the wrong node until the third lookup.
            let misled: Dial = Arc::new(move |_| {
                let time = count.fetch_add(1, Ordering::Relaxed);
                dial(address(usize::from(time >= 2)))
            });
            let me = id_of(&cluster, 0);
            let to = id_of(&cluster, 1);
            let peers = GrpcPeers::new(me, raft_of(&cluster, 0).state(), misled);
            let error = peers.report(to).await.unwrap_err().to_string();
            assert!(error.contains("this is node"), "{error}");
            until("the right node responds", async || {
                peers.report(to).await.is_ok()
            })
            .await;
            let times = looked_up.load(Ordering::Relaxed);
            assert!(times < 20, "dialled {times} times: a hot loop");
        });
    }
}
