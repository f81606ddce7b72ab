//! Protects: each phase of a rotation can be repeated after a restart, and keeps only what is needed.

use super::{
    testing::{phases, rotation},
    *,
};

fn three() -> [ClusterCa; 3] {
    [(); 3].map(|()| ClusterCa::create().unwrap())
}

#[test]
fn the_ca_of_clients_outlives_rotations_until_it_is_switched() {
    let [first, second, third] = three();
    let [.., once] = phases(&first, &second);
    let [.., twice] = phases(&once, &third);
    assert_eq!(twice.trusted().unwrap(), third.trusted().unwrap());
    assert!(twice.has_client_ca_of(&first));
    let bundle = twice.client_bundle();
    assert!(first.is_in(&bundle) && !second.is_in(&bundle) && third.is_in(&bundle));
    assert!(!bundle.contains("PRIVATE"));
    let switched = twice.after(rotation(&third, Phase::Clients), None).unwrap();
    assert_eq!(switched.pem(), third.pem());
}

#[test]
fn a_node_without_the_new_ca_confirms_no_phase() {
    let [old, new, other] = three();
    for phase in [Phase::Trust, Phase::Use, Phase::Drop, Phase::Clients] {
        for sent in [None, Some(other.clone())] {
            assert!(old.after(rotation(&new, phase), sent).is_err(), "{phase:?}");
        }
    }
    let key = KeyPair::generate().unwrap().serialize_pem();
    let mixed = ClusterCa::from_pem(format!("{}\n{key}", new.public_pem()));
    let result = old.after(rotation(&new, Phase::Trust), Some(mixed));
    assert!(result.is_err());
}

#[test]
fn a_new_cluster_trusts_one_ca_of_an_unfinished_rotation() {
    let [old, new, _] = three();
    let [trusting, using, dropped] = phases(&old, &new);
    assert_eq!(trusting.without_rotation().pem(), old.pem());
    assert_eq!(using.without_rotation().pem(), dropped.pem());
}
