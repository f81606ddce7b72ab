//! Agreed states for tests of placement and replication.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weir_core::{ClusterId, Epoch, NodeId};

use crate::{ClusterState, EpochPlan, Member, MemberStatus, Settings, Share};

pub fn node(id: u64) -> NodeId {
    NodeId(id)
}

/// Returns a state with one epoch, in which nodes 1, 2, … are in the given zones.
pub fn state_of(zones: &[&str], replicas: u32, write_quorum: u32) -> Arc<ClusterState> {
    let mut state = ClusterState {
        cluster: Some(ClusterId(1)),
        settings: Settings {
            replicas,
            write_quorum,
            ..Settings::default()
        },
        ..ClusterState::default()
    };
    let mut nodes = BTreeMap::new();
    for (id, zone) in (1..).map(node).zip(zones) {
        let host = format!("host-{id}");
        let member = Member {
            name: format!("node-{id}"),
            zone: (*zone).into(),
            host: host.clone(),
            weight: 1,
            peer_address: String::new(),
            client_address: String::new(),
            admin_address: String::new(),
            status: MemberStatus::Active,
            boot: 0,
        };
        state.members.insert(id, member);
        let share = Share {
            zone: (*zone).into(),
            host,
            weight: 1,
        };
        nodes.insert(id, share);
    }
    state.epochs.push(EpochPlan {
        epoch: Epoch(1),
        replicas,
        nodes,
        handed_off: BTreeSet::new(),
    });
    Arc::new(state)
}

/// Returns `state` with an additional epoch that contains the given members.
pub fn epoch_of(state: &ClusterState, ids: &[u64]) -> Arc<ClusterState> {
    let mut state = state.clone();
    let shares = ids.iter().map(|id| {
        let member = &state.members[&node(*id)];
        let share = Share {
            zone: member.zone.clone(),
            host: member.host.clone(),
            weight: member.weight,
        };
        (node(*id), share)
    });
    let last = state.epochs.last().unwrap();
    let plan = EpochPlan {
        epoch: Epoch(last.epoch.0 + 1),
        replicas: last.replicas,
        nodes: shares.collect(),
        handed_off: BTreeSet::new(),
    };
    state.epochs.push(plan);
    Arc::new(state)
}

/// Returns a member as `weir join` would add it.
pub fn joining_member(name: &str, zone: &str) -> Member {
    Member {
        name: name.into(),
        zone: zone.into(),
        host: format!("host-of-{name}"),
        weight: 1,
        peer_address: format!("{name}:1"),
        client_address: format!("{name}:2"),
        admin_address: format!("{name}:3"),
        status: MemberStatus::Joining,
        boot: 0,
    }
}
