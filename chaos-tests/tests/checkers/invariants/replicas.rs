//! Protects: the checker detects missing and surplus copies.

use std::collections::BTreeMap;

use weir_chaos_tests::{
    checkers::{
        invariants::replicas::check,
        oracle::placement::{Owners, Place},
    },
    workloads::load::content::Digest,
};

#[test]
fn missing_and_surplus_copies_are_found() {
    let place = |zone: &str| Place {
        zone: zone.into(),
        host: String::new(),
        weight: 1,
    };
    let nodes = BTreeMap::from([(1, place("a")), (2, place("b")), (3, place("c"))]);
    let owners = Owners::of(2, &nodes);
    let live: Vec<Digest> = (0..50_u8).map(|byte| Digest::of(&[byte])).collect();
    let mut held: BTreeMap<u64, Vec<Digest>> =
        BTreeMap::from([(1, vec![]), (2, vec![]), (3, vec![])]);
    for name in &live {
        for owner in owners.of_hash(&name.hash) {
            held.get_mut(owner).unwrap().push(*name);
        }
    }
    let empty = [&live[..], &[Digest::of(b"")]].concat();
    assert_eq!(check(&owners, &held, &empty).unwrap(), 50);

    let wanted = owners.of_hash(&live[0].hash);
    let other = *nodes.keys().find(|node| !wanted.contains(node)).unwrap();
    let mut more = held.clone();
    more.get_mut(&other).unwrap().push(live[0]);
    let error = check(&owners, &more, &live).unwrap_err().to_string();
    assert!(error.contains(&format!("surplus on [{other}]")), "{error}");

    let mut fewer = held;
    fewer
        .get_mut(&wanted[0])
        .unwrap()
        .retain(|name| *name != live[0]);
    let error = check(&owners, &fewer, &live).unwrap_err().to_string();
    assert!(
        error.contains(&format!("missing on [{}]", wanted[0])),
        "{error}"
    );
    assert!(error.starts_with("1 of 50"), "{error}");
}
