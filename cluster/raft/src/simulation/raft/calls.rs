//! Tests of proposals and read barriers: without faults, during elections, over slow links, and
//! without a majority.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use weir_core::{Epoch, Error};
use weir_metadata::{Command, MemberStatus, Response, consensus::Consensus};

use super::{LIMIT, check, id_of, leader, raft_of, set_ref, until};
use crate::{RaftConfig, simulation::operator};

#[test]
fn what_any_node_proposes_every_node_finds() {
    check(|cluster| async move {
        cluster.begin(3).await;
        for number in 0..3 {
            let (key, command) = set_ref(&format!("uri-{number}"), number as u64);
            let node = raft_of(&cluster, number);
            let response = node.propose(command).await.unwrap();
            let Response::Done { revision } = response else {
                panic!("{response:?}");
            };
            // The change is already applied on this node, and on the others after a read barrier.
            assert_eq!(node.applied_ref(&key).unwrap().unwrap().revision, revision);
            for other in (0..3).map(|other| raft_of(&cluster, other)) {
                other.barrier().await.unwrap();
                assert_eq!(other.applied_ref(&key).unwrap().unwrap().revision, revision);
            }
        }
        // The nodes that started together became owners in one epoch.
        let state = cluster.state();
        assert_eq!(state.epochs[0].epoch, Epoch(1), "{:?}", state.epochs);
        assert_eq!(state.epochs[0].nodes.len(), 3);
    });
}

/// The clock is simulated, so the durations are counts of round trips.
#[test]
fn concurrent_barriers_on_a_follower_of_three_voters_each_take_one_round_trip() {
    const ONE_WAY_MS: u64 = 20;
    check(|cluster| async move {
        cluster.begin(3).await;
        let follower = &raft_of(&cluster, (leader(&cluster) + 1) % 3);
        until("all vote", async || follower.roles().voters.len() == 3).await;
        cluster.network.set_latency(ONE_WAY_MS);
        sleep(Duration::from_secs(1)).await;
        let barrier = async |number: u64| {
            sleep(Duration::from_millis(7 * number)).await;
            let started = Instant::now();
            follower.barrier().await.unwrap();
            started.elapsed()
        };
        let slowest = join_all((0..10).map(barrier)).await.into_iter().max();
        let two_round_trips = Duration::from_millis(4 * ONE_WAY_MS);
        assert!(slowest < Some(two_round_trips), "{slowest:?}");
    });
}

/// Otherwise a node that waits for a large snapshot would report that it cannot call the leader.
#[test]
fn a_joining_node_can_call_the_leader_before_it_has_the_node_table() {
    check(|cluster| async move {
        cluster.network.set_latency(300);
        cluster.begin(1).await;
        operator::join(&cluster).await;
        let leader = id_of(&cluster, 0);
        let joining = raft_of(&cluster, 1);
        until("a heartbeat arrives", async || {
            joining.contact.caller(LIMIT).is_some()
        })
        .await;
        assert!(!joining.state().borrow().members.contains_key(&leader));
        let call = joining.network.read_index(leader.0, None, LIMIT);
        call.await.unwrap();
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_new_leader_takes_over_and_calls_wait_for_it() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let (before, command) = set_ref("before", 1);
            raft_of(&cluster, 0).propose(command).await.unwrap();
            let leader = leader(&cluster);
            cluster.end(leader, false);
            // Both calls start while there is no leader.
            let survivor = raft_of(&cluster, (leader + 1) % 3);
            let (after, command) = set_ref("after", 2);
            let (read, written) = tokio::join!(survivor.barrier(), survivor.propose(command));
            read.unwrap();
            written.unwrap();
            cluster.start(leader).await;
            let returned = raft_of(&cluster, leader);
            returned.barrier().await.unwrap();
            for key in [before, after] {
                assert!(survivor.applied_ref(&key).unwrap().is_some());
                assert!(returned.applied_ref(&key).unwrap().is_some());
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_restarted_node_does_not_wait_for_the_backoff_of_its_leader() {
        check(|cluster| async move {
            cluster.begin(3).await;
            for round in 0..5 {
                let follower = (leader(&cluster) + 1) % 3;
                cluster.end(follower, false);
                sleep(Duration::from_secs(10)).await;
                cluster.start(follower).await;
                let returned = raft_of(&cluster, follower);
                let began = Instant::now();
                returned.propose(set_ref("uri", round).1).await.unwrap();
                let waited = began.elapsed();
                assert!(waited < Duration::from_millis(500), "{waited:?}");
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn without_a_majority_calls_fail_in_time_and_say_why() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let (key, command) = set_ref("kept", 1);
            raft_of(&cluster, 0).propose(command).await.unwrap();
            let last = raft_of(&cluster, 2);
            last.barrier().await.unwrap();
            cluster.end(0, false);
            cluster.end(1, false);
            let (_, command) = set_ref("refused", 2);
            let error = last.propose(command).await.unwrap_err();
            assert!(matches!(error, Error::NoQuorum(_)), "{error}");
            let error = last.barrier().await.unwrap_err();
            assert!(matches!(error, Error::NoQuorum(_)), "{error}");
            assert!(
                error.to_string().contains("cannot confirm a read"),
                "{error}"
            );
            // Refs that were already applied remain readable.
            assert!(last.applied_ref(&key).unwrap().is_some());
        });
    }
}

mod long {
    use super::*;

    /// The leader's journal keeps working in its reserved space, so no election would replace it.
    #[test]
    #[ignore = "long"]
    fn a_leader_with_a_full_disk_makes_way() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let full = leader(&cluster);
            let full_id = id_of(&cluster, full);
            let other = raft_of(&cluster, (full + 1) % 3);
            cluster.process(full).expect("it runs").fill_disk();
            until("another leads", async || {
                // The change is committed but not applied on the leader. Its successor may respond
                // instead.
                let (_, command) = set_ref("during", 1);
                let _ = other.propose(command).await;
                other.roles().leader.is_some_and(|leader| leader != full_id)
            })
            .await;
            until("pushes go on", async || {
                let (_, command) = set_ref("after", 2);
                other.propose(command).await.is_ok()
            })
            .await;
        });
    }

    /// A response to `AppendEntries` may take longer than a heartbeat interval, due to a slow fsync
    /// or a slow link. Here it takes between three quarters of an interval and a whole one, so that
    /// only openraft's own deadline for entries is too short.
    #[test]
    #[ignore = "long"]
    fn entries_arrive_over_links_that_are_slow_beside_heartbeats() {
        check(|cluster| async move {
            let cluster = cluster.with_raft(RaftConfig {
                heartbeat_ms: 380,
                election_min_ms: 1_500,
                election_max_ms: 3_000,
                ..RaftConfig::default()
            });
            cluster.network.set_latency(150);
            cluster.begin(3).await;
            for number in 0..3 {
                let (key, command) = set_ref(&format!("uri-{number}"), number as u64);
                let node = raft_of(&cluster, number);
                node.propose(command).await.unwrap();
                assert!(node.applied_ref(&key).unwrap().is_some());
            }
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_leader_stays_when_responses_take_longer_than_a_heartbeat_interval() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let leading = raft_of(&cluster, leader(&cluster));
            until("all vote", async || leading.roles().voters.len() == 3).await;
            let term = leading.roles().term;
            cluster.network.set_latency(70);
            sleep(Duration::from_secs(20)).await;
            leading.barrier().await.unwrap();
            assert_eq!(leading.roles().term, term);
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_node_that_joins_late_catches_up_by_snapshot() {
        check(|cluster| async move {
            cluster.begin(1).await;
            let mut keys = Vec::new();
            for number in 0..500 {
                let (key, command) = set_ref(&format!("uri-{number}"), number);
                raft_of(&cluster, 0).propose(command).await.unwrap();
                keys.push(key);
            }
            operator::join(&cluster).await;
            cluster.converge().await;
            let late = raft_of(&cluster, 1);
            late.barrier().await.unwrap();
            for key in &keys {
                assert!(late.applied_ref(key).unwrap().is_some(), "{key:?}");
            }
            let late = cluster.process(1).expect("it runs");
            assert!(late.has_snapshot(), "it came by the log alone");
            // The result is the same after a restart from that snapshot.
            cluster.end(1, true);
            cluster.start(1).await;
            let late = raft_of(&cluster, 1);
            late.barrier().await.unwrap();
            assert!(late.applied_ref(&keys[0]).unwrap().is_some());
        });
    }

    /// Transferring a snapshot takes longer than the leader needs to build the next one. When the
    /// transfer finishes, the log must still contain the entries that follow it.
    #[test]
    #[ignore = "long"]
    fn a_node_joins_while_pushes_outpace_its_snapshot() {
        check(|cluster| async move {
            let cluster = cluster.with_raft(RaftConfig {
                snapshot_entries: 100,
                ..RaftConfig::default()
            });
            cluster.network.set_latency(300);
            cluster.begin(1).await;
            let first = raft_of(&cluster, 0);
            let pushing = tokio::spawn(async move {
                loop {
                    let pushes = (0..16).map(|number| first.propose(set_ref("uri", number).1));
                    for pushed in join_all(pushes).await {
                        pushed.unwrap();
                    }
                    sleep(Duration::from_millis(20)).await;
                }
            });
            let first = cluster.process(0).expect("it runs");
            until("there is a snapshot", async || first.has_snapshot()).await;
            operator::join(&cluster).await;
            until("the new node owns blobs", async || {
                let state = cluster.state();
                let mut members = state.members.values();
                members.len() == 2 && members.all(|member| member.status == MemberStatus::Active)
            })
            .await;
            assert!(!pushing.is_finished(), "a push failed");
            pushing.abort();
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_dead_peer_is_not_dialled_in_a_hot_loop() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let leader = leader(&cluster);
            cluster.end((leader + 1) % 3, false);
            let before = cluster.network.dials();
            let began = Instant::now();
            while began.elapsed() < Duration::from_secs(2) {
                let (_, command) = set_ref("busy", 1);
                raft_of(&cluster, leader).propose(command).await.unwrap();
                sleep(Duration::from_millis(1)).await;
            }
            let dials = cluster.network.dials() - before;
            assert!(dials < 200, "{dials} dials in two seconds");
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_cluster_without_patience_still_agrees() {
        check(|cluster| async move {
            cluster.begin(2).await;
            let node = raft_of(&cluster, 1 - leader(&cluster));
            let mut settings = cluster.state().settings.clone();
            settings.set("refs.patience", "0s").unwrap();
            node.propose(Command::ChangeSettings {
                settings,
                replaces: None,
            })
            .await
            .unwrap();
            node.barrier().await.unwrap();
            node.propose(set_ref("after", 1).1).await.unwrap();
        });
    }
}
