//! Scale: prints how placement and message counts grow with the number of nodes.
//!
//! Checks that a large cluster is balanced, that a membership change moves only a small fraction of
//! the blobs, and that a client's call causes no unnecessary messages.

#![allow(clippy::print_stdout, reason = "the tables are read with --nocapture")]

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use weir_core::{
    NodeId, Slot,
    blob::{BlobStore, Lease, Summaries, Summary, Version, put_bytes},
    testing::sample,
};
use weir_metadata::{
    Command,
    consensus::Consensus,
    placement::{Placement, view::View},
    testing::states::{epoch_of, state_of},
};
use weir_replication::repair::{
    peer_summaries::{PeerSummaries, SparseSummaries},
    plan,
};

use super::{cluster::Cluster, leadership::known_leader, operator, raft::set_ref, simulate};

/// Number of calls of each kind over which message counts are averaged.
const CALLS: u64 = 50;
const BLOBS_PER_NODE: usize = 20;

fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let begun = Instant::now();
    (work(), begun.elapsed())
}

/// Returns the number of slot replicas that change their owner between two placements.
fn moved(from: &Placement, to: &Placement) -> f64 {
    let new = |slot| {
        to.owners(slot)
            .filter(|new| from.owners(slot).all(|old| old != *new))
            .count()
    };
    Slot::all().map(new).sum::<usize>() as f64
}

/// Returns the slot summaries of a node that holds exactly the blobs it owns.
fn summaries(placement: &Placement, node: NodeId) -> Arc<SparseSummaries> {
    let slots = Slot::all().map(|slot| {
        let owns = placement.owners(slot).any(|owner| owner == node);
        Summary {
            blobs: owns.into(),
            sum: owns.into(),
        }
    });
    let version = Version::default();
    let slots = slots.collect();
    Arc::new(SparseSummaries::of(&Summaries { version, slots }))
}

/// Prints the number of calls between nodes, by method, that client calls to a learner cause.
async fn count_messages(cluster: &Cluster, nodes: usize) {
    let process = cluster.process(nodes - 1).unwrap();
    assert_ne!(known_leader(cluster, 0), Some(nodes - 1));
    let gateway = &process.gateway;
    let raft = &process.consensus;
    let upload = async |seed| {
        let blob = put_bytes(gateway, sample(seed, 100)).await.unwrap();
        cluster.recorder().record().blobs.push(blob);
    };
    futures::future::join_all((CALLS..).take(nodes * BLOBS_PER_NODE).map(&upload)).await;
    cluster.converge().await;

    // Long enough for a push to reach every node.
    let pause = || sleep(Duration::from_millis(250));
    let idle = calls_of(cluster, "a quarter of an idle second", async |_| {
        pause().await
    })
    .await;
    let push = async |at| drop(raft.propose(set_ref("urn:a", at).1).await.unwrap());
    let lone_push = async |at| tokio::join!(push(at), pause()).0;
    let pushing = calls_of(cluster, "the same with a push", lone_push).await;
    // The entry and its commit go to four other voters and to the proposer. The last term is
    // for heartbeats that fall just inside one of the two measurements.
    let appends = pushing["AppendEntries"] - idle["AppendEntries"];
    let limit = 10.5 + 4.0 * nodes as f64 / CALLS as f64;
    assert!(appends <= limit, "a push costs {appends:.1} messages");
    let applied = raft.roles().last_applied;
    let has_applied = |node| {
        cluster
            .process(node)
            .unwrap()
            .consensus
            .roles()
            .last_applied
            >= applied
    };
    sleep(Duration::from_millis(500)).await;
    assert!((0..nodes).all(has_applied), "a learner was left behind");

    calls_of(cluster, "an upload", upload).await;
    let blobs = cluster.recorder().record().blobs.clone();
    for digests in [1, 200] {
        let query = async |_| {
            assert_eq!(
                gateway
                    .find_missing(&blobs[..digests], Lease::of(60))
                    .await
                    .unwrap(),
                [0; 0]
            )
        };
        let calls = calls_of(cluster, &format!("FindMissing of {digests}"), query).await;
        assert!(calls["FindMissing"] <= (3 * digests).min(nodes) as f64 + 0.1);
    }
    calls_of(cluster, "a push", push).await;
    let miss = async |_| raft.barrier().await.unwrap();
    let heartbeats = calls_of(cluster, "a miss of a ref", miss).await["AppendEntries"];
    // Allow for four other voters, plus the regular heartbeats to all nodes during that time.
    assert!(
        heartbeats < 4.0 + nodes as f64 / 4.0,
        "read barriers contact learners"
    );
}

/// Prints and returns the average number of calls between nodes, by method, for one execution of
/// `work`.
async fn calls_of(cluster: &Cluster, what: &str, work: impl AsyncFn(u64)) -> BTreeMap<String, f64> {
    let from = cluster.recorder().record().trace.len();
    let begun = Instant::now();
    for number in 0..CALLS {
        work(number).await;
    }
    let mut calls = BTreeMap::new();
    for line in cluster.recorder().record().trace[from..].lines() {
        if let [_, _, ">", _, method] = Vec::from_iter(line.split(' '))[..] {
            *calls.entry(method.to_owned()).or_default() += 1.0 / CALLS as f64;
        }
    }
    println!(
        "{what}, {:.0?}: {calls:.1?}",
        begun.elapsed() / CALLS as u32
    );
    calls
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn placement_is_balanced_and_changes_move_little() {
        println!(
            "| nodes | fullest to mean | moved by a join | by a loss | new view | repair plan |"
        );
        // docs/performance.md summarises these bounds.
        for (count, fullest_limit, moved_limit) in
            [(10, 1.05, 1.35), (100, 1.05, 1.25), (1_000, 1.06, 1.75)]
        {
            // Use five zones, so that they all have the same size.
            let zones = Vec::from_iter(
                ["a", "b", "c", "d", "e"]
                    .into_iter()
                    .cycle()
                    .take(count + 1),
            );
            let all = state_of(&zones, 3, 2);
            let view_of = |nodes: usize| {
                let mut state =
                    Arc::unwrap_or_clone(epoch_of(&all, &Vec::from_iter(1..=nodes as u64)));
                state.epochs.remove(0);
                View::from_state(NodeId(1), &Arc::new(state), None)
            };
            let (view, viewing) = timed(|| view_of(count));
            let more = view_of(count + 1);
            let fewer = view_of(count - 1);
            let [now, joined, lost] = [&view, &more, &fewer].map(|view| view.current().unwrap());

            let mean = |placement: &Placement| {
                (3 * Slot::all().count()) as f64 / placement.nodes().len() as f64
            };
            let fullest =
                now.nodes().map(|node| now.slots_of(node)).max().unwrap() as f64 / mean(now);
            let by_join = moved(now, joined) / joined.slots_of(NodeId(count as u64 + 1)) as f64;
            let by_loss = moved(now, lost) / now.slots_of(NodeId(count as u64)) as f64;

            let mut held: PeerSummaries = lost
                .nodes()
                .map(|node| (node, summaries(now, node)))
                .collect();
            let own = held.remove(&NodeId(1)).unwrap();
            let (_, planning) =
                timed(|| plan::comparisons(&fewer, &own, &held, &Default::default()));
            println!(
                "| {count} | {fullest:.3} | {by_join:.2} | {by_loss:.2} | {viewing:.0?} | {planning:.0?} |"
            );
            assert!(fullest <= fullest_limit);
            assert!(by_join.max(by_loss) <= moved_limit);
        }
    }

    /// `WEIR_NODES` sets the number of nodes, which defaults to ten.
    #[test]
    #[ignore = "long"]
    fn a_large_cluster_serves_grows_and_heals() {
        let nodes = std::env::var("WEIR_NODES").map_or(10, |nodes| nodes.parse().unwrap());
        let outcome = simulate(1, |cluster| async move {
            cluster.begin(nodes).await;
            count_messages(&cluster, nodes).await;

            let begun = Instant::now();
            operator::join(&cluster).await;
            cluster.converge().await;
            println!("converged after a join in {:.1?}", begun.elapsed());

            let begun = Instant::now();
            let id = cluster.nodes()[&(nodes - 1)].identity.id;
            cluster.retire(nodes - 1);
            cluster.agree(Command::Remove { id, force: true }).await;
            cluster.converge().await;
            println!("converged after a loss in {:.1?}", begun.elapsed());
        });
        assert_eq!(outcome.violations, [""; 0]);
    }
}
