//! Tests of leaders that are unreachable, cannot transfer leadership or have a wrong clock, and of
//! the size of their log.

use std::{sync::atomic::Ordering, time::Duration};

use tokio::time::{Instant, sleep};
use weir_metadata::{Command, Pin, consensus::Consensus, testing::commands::pin_refs};

use super::{check, id_of, leader, raft_of, set_ref, until};
use crate::simulation::node::BEGAN;

const DAY: u64 = 86_400;

mod slow {
    use super::*;

    /// The leader keeps its majority, so Raft alone would leave the follower without one for good.
    #[test]
    #[ignore = "slow"]
    fn a_follower_that_cannot_reach_the_leader_gets_one_that_it_reaches() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let old = leader(&cluster);
            let apart = (old + 1) % 3;
            let between = (old + 2) % 3;
            let follower = raft_of(&cluster, apart);
            until("all vote", async || follower.roles().voters.len() == 3).await;
            cluster.network.cut(old, apart);
            cluster.network.cut(apart, old);
            let (key, push) = set_ref("after", 1);
            cluster.agree(push).await;

            until("it confirms", async || follower.barrier().await.is_ok()).await;
            assert!(follower.applied_ref(&key).unwrap().is_some());
            let roles = follower.roles();
            assert_eq!(roles.leader, Some(id_of(&cluster, between)));
            sleep(Duration::from_secs(10)).await;
            assert_eq!(follower.roles().term, roles.term, "the leadership moves on");
        });
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_leader_that_nobody_can_call_is_replaced_within_ten_seconds() {
        for count in [3, 5] {
            check(|cluster| async move {
                cluster.begin(count).await;
                let old = leader(&cluster);
                let other = raft_of(&cluster, (old + 1) % count);
                until("all vote", async || other.roles().voters.len() == count).await;
                let began = Instant::now();
                cluster.network.firewall(old);
                until("a push through a follower works", async || {
                    other.propose(set_ref("after", 1).1).await.is_ok()
                })
                .await;
                let simulated = began.elapsed();
                assert!(simulated < Duration::from_secs(10), "{simulated:?}");
                let term = other.roles().term;
                sleep(Duration::from_secs(30)).await;
                assert_eq!(
                    other.roles().term,
                    term,
                    "the old leader disturbs the new one"
                );
            });
        }
    }

    /// No other node could win an election, since it would need the leader's vote.
    #[test]
    #[ignore = "long"]
    fn a_leader_stays_if_only_a_minority_cannot_call_it_and_that_minority_knows() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let old = leader(&cluster);
            let leading = raft_of(&cluster, old);
            let follower = raft_of(&cluster, (old + 1) % 3);
            until("all vote", async || follower.roles().voters.len() == 3).await;
            cluster.end((old + 2) % 3, false);
            cluster.network.firewall(old);
            sleep(Duration::from_secs(20)).await;
            assert_eq!(leading.roles().leader, Some(id_of(&cluster, old)));
            assert_eq!(follower.roles().leader, None);
            assert!(
                follower
                    .trouble()
                    .is_some_and(|reason| reason.contains("cannot call"))
            );
            cluster.network.heal();
            until("it follows again", async || follower.trouble().is_none()).await;
            assert_eq!(follower.roles().leader, Some(id_of(&cluster, old)));
        });
    }

    #[test]
    #[ignore = "long"]
    fn a_quiet_leader_hands_over_to_the_follower_that_still_runs() {
        for (stopped, running) in [(1, 2), (2, 1)] {
            check(|cluster| async move {
                cluster.begin(3).await;
                let old = leader(&cluster);
                let leading = raft_of(&cluster, old);
                until("all vote", async || leading.roles().voters.len() == 3).await;
                sleep(Duration::from_secs(5)).await;
                cluster.end((old + stopped) % 3, false);
                sleep(Duration::from_secs(1)).await;
                leading.hand_over().await;
                assert_eq!(
                    leading.leader(),
                    Some(id_of(&cluster, (old + running) % 3).0)
                );
            });
        }
    }

    #[test]
    #[ignore = "long"]
    fn a_leader_whose_successor_cannot_win_is_elected_again() {
        check(|cluster| async move {
            cluster.begin(3).await;
            let old = leader(&cluster);
            let leading = raft_of(&cluster, old);
            let follower = (old + 1) % 3;
            until("all vote", async || leading.roles().voters.len() == 3).await;
            sleep(Duration::from_secs(1)).await;
            // The only other voter never gets the last entry.
            cluster.end(follower, false);
            leading.propose(set_ref("last", 1).1).await.unwrap();
            let dead = (old + 2) % 3;
            cluster.end(dead, false);
            let term = leading.roles().term;
            let successor = id_of(&cluster, dead).0;
            leading.hand_over_to(&[successor].into()).await;
            cluster.start(follower).await;
            until("it leads again", async || {
                leading.propose(set_ref("after", 1).1).await.is_ok()
            })
            .await;
            assert!(leading.roles().term > term);
        });
    }

    #[test]
    #[ignore = "long"]
    fn one_wrong_clock_neither_ends_a_pin_nor_dates_a_push() {
        for (error_days, on_leader) in [(400, true), (400, false), (-9, true), (-9, false)] {
            check(|cluster| async move {
                cluster.begin(3).await;
                let wrong = (leader(&cluster) + usize::from(!on_leader)) % 3;
                let node = raft_of(&cluster, wrong);
                until("all vote", async || node.roles().voters.len() == 3).await;
                let error = error_days * DAY as i64;
                cluster.nodes()[&wrong]
                    .identity
                    .clock_error
                    .store(error, Ordering::Relaxed);
                sleep(Duration::from_secs(3)).await;
                let its_time = BEGAN.saturating_add_signed(error);
                let today = BEGAN..BEGAN + DAY;
                assert!(node.now().is_some_and(|now| today.contains(&now)));
                let push = async || {
                    let (key, push) = set_ref("release", its_time);
                    node.propose(push).await.unwrap();
                    (node.applied_ref(&key).unwrap().expect("it is there"), key)
                };
                let (pushed, key) = push().await;
                assert!(today.contains(&pushed.value.pushed_at), "{pushed:?}");
                let refs = vec![(key, pushed.revision)];
                let pin = Some(Pin {
                    until: Some(BEGAN + 90 * DAY),
                    note: String::new(),
                });
                let remove = Command::removal(refs.clone(), "", Some(its_time));
                node.propose(pin_refs(refs, pin)).await.unwrap();
                node.propose(remove).await.unwrap();
                assert_eq!(push().await.0.revision, pushed.revision);
            });
        }
    }

    #[test]
    #[ignore = "long"]
    fn a_few_large_pushes_cause_a_snapshot() {
        check(|cluster| async move {
            cluster.begin(1).await;
            let process = cluster.process(0).expect("it runs");
            assert!(!process.has_snapshot());
            for _ in 0..5 {
                let (_, mut command) = set_ref("", 1);
                if let Command::Publish(push) = &mut command {
                    push.names = vec![push.names[0].clone(); 100];
                    for (number, name) in push.names.iter_mut().enumerate() {
                        name.key.uri = format!("{number:1000}");
                    }
                }
                cluster.agree(command).await;
            }
            until("there is a snapshot", async || process.has_snapshot()).await;
        });
    }
}
