//! The phases of a rotation, for tests.

use super::{ClusterCa, Phase, Rotation};

pub(super) fn rotation(new: &ClusterCa, phase: Phase) -> Rotation {
    Rotation {
        ca: new.id().unwrap(),
        phase,
        keeps_client_ca: true,
    }
}

/// Returns the content of `ca.pem` after each phase of a rotation from `old` to `new`.
pub fn phases(old: &ClusterCa, new: &ClusterCa) -> [ClusterCa; 3] {
    let mut ca = old.clone();
    [Phase::Trust, Phase::Use, Phase::Drop].map(|phase| {
        let step = |ca: &ClusterCa| ca.after(rotation(new, phase), Some(new.clone())).unwrap();
        ca = step(&ca);
        let restarted = ClusterCa::from_pem(ca.pem());
        assert_eq!(step(&restarted).pem(), ca.pem(), "{phase:?}");
        ca.clone()
    })
}
