//! Writes the Raft files of a cluster that begins with a given state and a single voter.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use openraft::storage::RaftLogStorage;

use crate::{
    NodeId,
    journal::disk::Disk,
    raft::{
        LogConfig, LogStore,
        rows::Position,
        snapshot::{SnapshotHeader, Snapshots},
        state_machine::AgreedState,
        types::{CommittedLeaderId, LogId, Membership, RaftNode, StoredMembership, Vote},
    },
    state::{ClusterState, Ref, RefKey},
};

/// The term of the first snapshot. Terms mean nothing across clusters.
const TERM: u64 = 1;

/// Fills an empty `raft/` directory, durably. The log continues after `index`, which is at least
/// every revision in `state` and `refs`; these come in the order of their keys. Blocks.
pub fn seed(
    disk: Arc<dyn Disk>,
    voter: NodeId,
    index: u64,
    state: ClusterState,
    refs: impl Iterator<Item = io::Result<(RefKey, Ref)>>,
) -> io::Result<()> {
    let last = LogId::new(CommittedLeaderId::new(TERM), index);
    let row = state.members.get(&voter);
    let node = RaftNode {
        peer_address: row.map(|row| row.peer_address.clone()).unwrap_or_default(),
    };
    let (voters, nodes) = (BTreeSet::from([voter.0]), BTreeMap::from([(voter.0, node)]));
    let membership = Membership::new(vec![voters], nodes).map_err(io::Error::other)?;
    let head = SnapshotHeader {
        position: Position {
            last: Some(last),
            membership: StoredMembership::new(Some(last), membership),
            checksum: None,
        },
        state,
        recent: Vec::new(),
    };
    let snapshots = Snapshots::open(Arc::clone(&disk))?;
    let mut writer = snapshots.write(&head)?;
    for found in refs {
        let (key, row) = found?;
        writer.push(key, row)?;
    }
    snapshots.publish(&head.position, writer.finish()?)?;
    // With it the access rules are in force before the refs are open.
    let state = head.state;
    AgreedState { index, state }.cache(&*disk)?;
    let mut log = LogStore::open(disk, LogConfig::default())?;
    futures::executor::block_on(async {
        log.save_vote(&Vote::new(TERM, voter.0)).await?;
        log.purge(last).await
    })
}
