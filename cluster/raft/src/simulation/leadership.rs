//! Scenarios that check which leader the nodes report during a network partition.

use std::{collections::BTreeSet, time::Duration};

use rand::seq::IteratorRandom;
use tokio::time::{Instant, sleep};
use weir_core::{NodeId, entropy};
use weir_metadata::{Command, Response, consensus::Consensus};

use super::{
    Outcome,
    cluster::{self, Cluster},
    simulate,
};

const NODES: usize = 5;
/// Duration of the phase without faults.
const QUIET: Duration = Duration::from_secs(5);
/// Time after which partitioned nodes must report no leader: two election timeouts.
const SILENCE: Duration = Duration::from_millis(1_500);
/// Time allowed for electing another leader.
const ELECTION: Duration = Duration::from_secs(5);

/// A minority is partitioned, alternately with and without the leader. It must report no leader,
/// while the majority reports one. Without faults, all nodes report the same leader.
pub(crate) fn minority(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        let leader = begin(&cluster).await;
        let quiet = Instant::now();
        while quiet.elapsed() < QUIET {
            expect(&cluster, "in a quiet cluster", &everyone(), Some(leader));
            sleep(Duration::from_millis(10)).await;
        }
        let others = everyone().into_iter().filter(|number| *number != leader);
        let drawn = others.sample(&mut entropy::rng(), 2);
        let mut apart: BTreeSet<usize> = drawn.into_iter().collect();
        if seed.is_multiple_of(2) {
            apart.pop_first();
            apart.insert(leader);
        }
        let rest = &everyone() - &apart;
        for a in &apart {
            for b in &rest {
                cluster.network.cut(*a, *b);
                cluster.network.cut(*b, *a);
            }
        }
        sleep(SILENCE).await;
        expect(&cluster, "in a minority", &apart, None);
        elected(&cluster, &rest).await;
        expect(&cluster, "in a minority", &apart, None);
        cluster.heal().await;
        elected(&cluster, &everyone()).await;
    })
}

/// The leader can reach other nodes, but a majority cannot reach it, so another leader must be
/// elected.
pub(crate) fn leader_in_the_way(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        let leader = begin(&cluster).await;
        let mut rest = everyone();
        rest.remove(&leader);
        if seed.is_multiple_of(2) {
            cluster
                .recorder()
                .trace(format_args!("nothing reaches node {leader}"));
            for other in &rest {
                cluster.network.cut(*other, leader);
            }
        } else {
            // One node still hears from the leader, and no majority is possible without that node.
            let ended = rest.pop_first().expect("there are five");
            cluster.end(ended, true);
            let between = rest.first().copied();
            for other in rest.iter().filter(|other| Some(**other) != between) {
                cluster.network.cut(*other, leader);
                cluster.network.cut(leader, *other);
            }
        }
        elected(&cluster, &rest).await;
        let proposer = rest.iter().find_map(|number| cluster.process(*number));
        let proposer = proposer.expect("all of them run");
        let nothing = Command::RemoveRefs {
            refs: Vec::new(),
            why: String::new(),
            unless_pinned_at: None,
        };
        let response = proposer.consensus.propose(nothing).await;
        if !matches!(response, Ok(Response::Done { .. })) {
            let what = format!("nothing is committed without node {leader}: {response:?}");
            cluster.recorder().violation(what);
        }
        cluster.heal().await;
        elected(&cluster, &everyone()).await;
    })
}

fn everyone() -> BTreeSet<usize> {
    (0..NODES).collect()
}

/// Starts a cluster in which all nodes vote, and returns its leader.
async fn begin(cluster: &Cluster) -> usize {
    cluster.begin(NODES).await;
    let all_vote = || {
        everyone().iter().all(|number| {
            let process = cluster.process(*number);
            process.is_some_and(|process| process.consensus.roles().voters.len() == NODES)
        })
    };
    if !cluster::within(ELECTION, all_vote).await {
        cluster.recorder().violation("not all nodes vote".into());
    }
    elected(cluster, &everyone()).await
}

/// Waits until these nodes report the same leader, and it is one of them.
async fn elected(cluster: &Cluster, numbers: &BTreeSet<usize>) -> usize {
    let leader = || {
        let reported: BTreeSet<_> = numbers
            .iter()
            .map(|number| known_leader(cluster, *number))
            .collect();
        let leader = reported.first().copied().flatten()?;
        let is_one = reported.len() == 1 && numbers.contains(&leader);
        is_one.then_some(leader)
    };
    if !cluster::within(ELECTION, || leader().is_some()).await {
        let what = format!("nodes {numbers:?} report no leader among them");
        cluster.recorder().violation(what);
    }
    leader().unwrap_or_default()
}

/// Returns the number of the node that node `number` reports as its leader.
pub(super) fn known_leader(cluster: &Cluster, number: usize) -> Option<usize> {
    let leader: NodeId = cluster.process(number)?.consensus.roles().leader?;
    let nodes = cluster.nodes();
    let found = nodes.iter().find(|(_, node)| node.identity.id == leader);
    found.map(|(number, _)| *number)
}

fn expect(cluster: &Cluster, when: &str, numbers: &BTreeSet<usize>, leader: Option<usize>) {
    for number in numbers {
        let reported = known_leader(cluster, *number);
        if reported != leader {
            let what = format!("{when} node {number} reports leader {reported:?}, not {leader:?}");
            cluster.recorder().violation(what);
        }
    }
}
