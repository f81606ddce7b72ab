//! Protects: the independent placement agrees with the cluster's.

use std::collections::{BTreeMap, BTreeSet};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use weir_chaos_tests::checkers::oracle::placement::{Owners, Place};
use weir_core::{Epoch, NodeId, Slot};
use weir_metadata::{EpochPlan, Share, placement::Placement};

fn check(replicas: u32, nodes: &BTreeMap<u64, Place>, what: &str) {
    let shares = nodes.iter().map(|(id, place)| {
        let share = Share {
            zone: place.zone.clone(),
            host: place.host.clone(),
            weight: place.weight,
        };
        (NodeId(*id), share)
    });
    let theirs = Placement::compute(&EpochPlan {
        epoch: Epoch(1),
        replicas,
        nodes: shares.collect(),
        handed_off: BTreeSet::new(),
    });
    let ours = Owners::of(replicas, nodes);
    for slot in Slot::all() {
        let theirs: Vec<u64> = theirs.owners(slot).map(|node| node.0).collect();
        assert_eq!(
            ours.of_slot(slot.index()),
            theirs,
            "{what}, {slot:?}: {nodes:?}"
        );
    }
}

fn random(rng: &mut SmallRng) -> (u32, BTreeMap<u64, Place>) {
    let zones = rng.random_range(1..=5);
    let hosts = rng.random_range(1..=4);
    let largest = [1, 4, 64][rng.random_range(0..3)];
    let nodes = (0..rng.random_range(1..=10)).map(|_| {
        let zone = rng.random_range(0..zones);
        let place = Place {
            zone: format!("z{zone}"),
            host: match rng.random_range(0..hosts) {
                0 => String::new(),
                // Some hosts span two zones, which the labels allow.
                host => format!("h{host}-{}", zone / 2),
            },
            weight: rng.random_range(1..=largest) as u32,
        };
        (rng.random::<u64>(), place)
    });
    let nodes = nodes.collect();
    (rng.random_range(1..=8), nodes)
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_oracle_agrees_with_the_clusters_placement() {
        for seed in 0..16 {
            let (replicas, nodes) = random(&mut SmallRng::seed_from_u64(seed));
            check(replicas, &nodes, &format!("seed {seed}, {replicas} copies"));
        }
    }

    #[test]
    #[ignore = "slow"]
    fn changing_one_weight_changes_the_owners() {
        let place = |weight| Place {
            zone: String::new(),
            host: String::new(),
            weight,
        };
        let plan = |last| BTreeMap::from([(1, place(1)), (2, place(1)), (3, place(last))]);
        assert_ne!(Owners::of(2, &plan(1)), Owners::of(2, &plan(2)));
    }
}
