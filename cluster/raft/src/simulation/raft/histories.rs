//! Tests with restored, cloned or emptied volumes. Nodes never disagree silently, and a node that
//! may have lost acknowledged entries does not vote.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use weir_metadata::{RefKey, consensus::Consensus};

use super::{barred, check, id_of, leader, raft_of, set_ref, until};
use crate::{
    Barred, CatchUp, Standing,
    simulation::{
        cluster::Cluster,
        node::{self, Identity, Volume},
        operator,
        recorder::Recorder,
    },
};

async fn push(cluster: &Cluster, name: &str, count: u64) -> Vec<RefKey> {
    let mut keys = Vec::new();
    for number in 0..count {
        let (key, command) = set_ref(&format!("{name}-{number}"), 1);
        cluster.agree(command).await;
        keys.push(key);
    }
    for number in cluster.running() {
        raft_of(cluster, number).barrier().await.unwrap();
    }
    keys
}

/// Waits until a node may vote, and asserts that it has the refs in `keys`.
async fn has_caught_up(cluster: &Cluster, number: usize, keys: &[RefKey]) {
    let node = raft_of(cluster, number);
    until("it may vote", async || node.may_vote()).await;
    until("it follows a leader", async || node.barrier().await.is_ok()).await;
    for key in keys {
        assert!(node.applied_ref(key).unwrap().is_some(), "{key:?}");
    }
}

fn volume_of(cluster: &Cluster, number: usize) -> Volume {
    cluster.process(number).expect("it runs").copy_volume()
}

/// Starts a process with a node's identity on `volume` at another address. The cluster's recorder
/// does not track it.
async fn start_elsewhere(cluster: &Cluster, number: usize, volume: Volume) -> node::Process {
    let original = Arc::clone(&cluster.nodes()[&number].identity);
    let identity = Identity {
        number: 99,
        id: original.id,
        member: node::member(99, 0),
        founds: None,
        raft: original.raft.clone(),
        chunking: None,
        store: original.store.clone(),
        clock_error: Arc::default(),
    };
    let started = node::start(&identity, volume, &cluster.network, &Recorder::new()).await;
    started.expect("the copy can be read")
}

mod slow {
    use super::*;

    /// The logs are equal, so only the checksums of the rows differ.
    #[test]
    #[ignore = "slow"]
    fn a_node_that_lacks_a_ref_reloads_even_if_it_leads() {
        for leads in [false, true] {
            check(|cluster| async move {
                cluster.begin(3).await;
                let keys = push(&cluster, "kept", 3).await;
                let leading = raft_of(&cluster, leader(&cluster));
                let victim = (leader(&cluster) + 1) % 3;
                until("all vote", async || leading.roles().voters.len() == 3).await;
                let damaged = volume_of(&cluster, victim).without_a_ref();
                cluster.end(victim, false);
                let identity = Arc::clone(&cluster.nodes()[&victim].identity);
                let process =
                    node::start(&identity, damaged, &cluster.network, &Recorder::new()).await;
                let process = process.unwrap();
                if leads {
                    until("it leads", async || {
                        leading.hand_over_to(&[identity.id.0].into()).await;
                        process.consensus.leader() == Some(identity.id.0)
                    })
                    .await;
                }

                until("it notices", async || process.barred().is_some()).await;
                let Some(Barred::Diverged(divergence)) = process.barred() else {
                    panic!("{:?}", process.barred());
                };
                assert!(process.consensus.applied_ref(&keys[0]).is_err());
                let emptied = process.end(false).emptied();
                cluster.change_volume(victim, |_| {
                    emptied.with_standing(Standing::after(&divergence))
                });
                cluster.start(victim).await;
                for number in 0..3 {
                    has_caught_up(&cluster, number, &keys).await;
                }
                cluster.check_barred();
            });
        }
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_node_with_a_newer_snapshot_than_the_restored_majority_is_told_so_and_reloads() {
        // Each case gives the number of entries that only this node has, the number of elections
        // among them, and the number of entries that the other nodes wrote afterwards.
        for (between, elections, after) in
            [(5, 0, 5), (30, 0, 1), (2, 0, 200), (5, 1, 5), (5, 3, 9)]
        {
            check(|cluster| async move {
                cluster.begin(3).await;
                let before = push(&cluster, "before", 1).await;
                let late = leader(&cluster);
                let others: Vec<_> = (0..3).filter(|number| *number != late).collect();
                let old: Vec<_> = others.iter().map(|of| volume_of(&cluster, *of)).collect();
                for _ in 0..elections {
                    raft_of(&cluster, leader(&cluster)).hand_over().await;
                    sleep(Duration::from_secs(2)).await;
                }
                let lost = push(&cluster, "between", between).await;
                let newer = volume_of(&cluster, late);
                (0..3).for_each(|number| cluster.end(number, false));
                cluster.recorder().forget_history();
                for (number, volume) in others.iter().zip(old) {
                    cluster.change_volume(*number, |_| volume);
                    cluster.start(*number).await;
                }
                let after = push(&cluster, "after", after).await;
                let term = raft_of(&cluster, others[0]).roles().term;

                let identity = Arc::clone(&cluster.nodes()[&late].identity);
                let process =
                    node::start(&identity, newer, &cluster.network, &Recorder::new()).await;
                let process = process.unwrap();
                until("it notices", async || process.barred().is_some()).await;
                let Some(Barred::Diverged(divergence)) = process.barred() else {
                    panic!("{:?}", process.barred());
                };
                assert!(process.consensus.applied_ref(&lost[0]).is_err());
                let emptied = process.end(false).emptied();
                cluster.change_volume(late, |_| {
                    emptied.with_standing(Standing::after(&divergence))
                });
                cluster.start(late).await;
                has_caught_up(&cluster, late, &[before, after].concat()).await;
                let node = raft_of(&cluster, late);
                assert_eq!(node.applied_ref(&lost[0]).unwrap(), None);
                assert_eq!(node.roles().term, term, "it has deposed the leader");
            });
        }
    }

    /// Terms and indices are the same in both histories, so only the checksum tells them apart.
    #[test]
    #[ignore = "long"]
    fn a_follower_of_a_restored_single_voter_notices_another_checksum() {
        check(|cluster| async move {
            cluster.begin(2).await;
            cluster.end(1, false);
            cluster.end(0, false);
            let mut old = None;
            cluster.change_volume(0, |volume| old.insert(volume.copy()).copy());
            cluster.heal().await;
            cluster.converge().await;
            push(&cluster, "first", 5).await;
            let follower = volume_of(&cluster, 1);
            (0..2).for_each(|number| cluster.end(number, false));
            cluster.recorder().forget_history();
            cluster.change_volume(0, |_| old.expect("it was copied"));
            cluster.start(0).await;
            push(&cluster, "second", 20).await;
            // This node knows a start that the voter has forgotten, so the voter must not check in
            // with it first.
            let identity = Arc::clone(&cluster.nodes()[&1].identity);
            let process =
                node::start(&identity, follower, &cluster.network, &Recorder::new()).await;
            let process = process.unwrap();
            until("it notices", async || process.barred().is_some()).await;
            let reason = process.barred().expect("it has").to_string();
            assert!(reason.contains("another checksum"), "{reason}");
            process.end(false);
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_copy_of_a_former_single_voter_makes_nobody_give_up_the_clusters_history() {
        check(|cluster| async move {
            cluster.begin(2).await;
            let copy = volume_of(&cluster, 0);
            operator::join(&cluster).await;
            cluster.converge().await;
            let node = raft_of(&cluster, 1);
            until("all vote", async || node.roles().voters.len() == 3).await;
            let keys = push(&cluster, "kept", 5).await;
            cluster.end(0, false);
            let identity = Arc::clone(&cluster.nodes()[&0].identity);
            let process = node::start(&identity, copy, &cluster.network, &Recorder::new()).await;
            sleep(Duration::from_secs(20)).await;
            process.unwrap().end(false);
            cluster.network.close(0);
            for number in [1, 2] {
                assert_eq!(cluster.process(number).expect("it runs").barred(), None);
                has_caught_up(&cluster, number, &keys).await;
            }
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_node_that_may_have_forgotten_entries_elects_no_leader_that_lacks_them() {
        // Include the founder, whose log starts with itself as the only voter.
        for (catch_up, victim) in [
            (CatchUp::LogLost, 0),
            (CatchUp::LogLost, 1),
            (CatchUp::Refused, 1),
        ] {
            check(|cluster| async move {
                cluster.begin(3).await;
                let node = raft_of(&cluster, 2);
                until("all vote", async || node.roles().voters.len() == 3).await;
                let keeper = 1 - victim;
                let behind = 2;
                let old = volume_of(&cluster, victim);
                cluster.end(behind, false);
                let keys = push(&cluster, "acknowledged", 3).await;
                cluster.end(victim, false);
                cluster.end(keeper, false);
                cluster.change_volume(victim, |volume| match catch_up {
                    CatchUp::LogLost => volume.emptied(),
                    CatchUp::Refused => old.with_standing(Standing::new(Some(catch_up))),
                });
                cluster.start(victim).await;
                cluster.start(behind).await;
                sleep(Duration::from_secs(20)).await;
                assert_eq!(raft_of(&cluster, behind).roles().leader, None);
                let node = raft_of(&cluster, victim);
                assert!(
                    node.trouble()
                        .is_some_and(|reason| reason.contains("waits for a leader"))
                );
                assert!(
                    node.applied_ref(&keys[0]).is_err(),
                    "it must not report a miss"
                );
                cluster.start(keeper).await;
                for number in 0..3 {
                    has_caught_up(&cluster, number, &keys).await;
                }
                // The node's vote counts again.
                cluster.end(keeper, false);
                cluster.agree(set_ref("after", 1).1).await;
            });
        }
    }

    #[test]
    #[ignore = "long"]
    fn a_follower_that_lost_its_log_catches_up_with_the_same_leader() {
        // Catch up once from the log, and once from a snapshot.
        for count in [3, 300] {
            check(|cluster| async move {
                cluster.begin(3).await;
                let keys = push(&cluster, "kept", count).await;
                let victim = (leader(&cluster) + 1) % 3;
                cluster.end(victim, false);
                cluster.change_volume(victim, Volume::emptied);
                cluster.start(victim).await;
                has_caught_up(&cluster, victim, &keys).await;
                cluster.converge().await;
            });
        }
    }

    #[test]
    #[ignore = "long"]
    fn the_original_of_a_cloned_follower_ends() {
        check(|cluster| async move {
            cluster.begin(3).await;
            sleep(Duration::from_secs(5)).await;
            let original = (leader(&cluster) + 1) % 3;
            let clone = start_elsewhere(&cluster, original, volume_of(&cluster, original)).await;
            let node = id_of(&cluster, original);
            assert_eq!(
                barred(&cluster, original).await,
                Barred::Superseded { node }
            );
            assert_eq!(clone.barred(), None);
            clone.end(false);
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_clone_of_the_leader_ends() {
        check(|cluster| async move {
            cluster.begin(3).await;
            sleep(Duration::from_secs(5)).await;
            let original = leader(&cluster);
            let clone = start_elsewhere(&cluster, original, volume_of(&cluster, original)).await;
            until("the clone ends", async || clone.barred().is_some()).await;
            let reason = clone.barred().expect("it has").to_string();
            assert!(reason.contains("another process leads"), "{reason}");
            clone.end(false);
            assert_eq!(leader(&cluster), original);
        });
    }
}
