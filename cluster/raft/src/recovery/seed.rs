//! Writes the Raft files of a new cluster that starts with a given state and a single voter.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use openraft::storage::RaftLogStorage;
use weir_core::{NodeId, blocking::block_on, disk::Disk};
use weir_metadata::{
    ClusterState, Ref, RefKey,
    records::{Row, RowKey},
};

use crate::{
    LogConfig, LogStore,
    import::{self, Header, LogId, Membership},
    snapshot::Snapshots,
    state_machine::CommittedState,
    types::Vote,
};

/// The term of the initial snapshot. Terms are not comparable across clusters, so it restarts at 1.
const TERM: u64 = 1;

/// Durably initializes an empty `raft/` directory with `state` and `refs`. The log continues after
/// `index`, which must be at least as high as every revision in them. `refs` must be sorted by key.
/// Blocks.
pub fn seed(
    disk: Arc<dyn Disk>,
    voter: NodeId,
    index: u64,
    state: ClusterState,
    refs: impl Iterator<Item = io::Result<(RefKey, Ref)>>,
) -> io::Result<()> {
    seed_rows(
        disk,
        voter,
        index,
        state,
        refs.map(|row| row.map(Row::of_ref)),
    )
}

/// Like [`seed`], but `rows` may contain records after the refs.
pub fn seed_rows(
    disk: Arc<dyn Disk>,
    voter: NodeId,
    index: u64,
    state: ClusterState,
    rows: impl Iterator<Item = io::Result<(RowKey, Row)>>,
) -> io::Result<()> {
    let last = LogId { term: TERM, index };
    let member = state.members.get(&voter);
    let address = member.map(|member| member.peer_address.clone());
    let header = Header {
        last: Some(last),
        membership_entry: Some(last),
        membership: Membership {
            voters: vec![BTreeSet::from([voter.0])],
            nodes: BTreeMap::from([(voter.0, address.unwrap_or_default())]),
        },
        state,
        recent: Vec::new(),
    };
    let header = header.into_raft()?;
    import::publish_snapshot(&Snapshots::open(Arc::clone(&disk))?, &header, rows)?;
    // The cached state enforces the access rules until the ref store is open.
    let state = header.state;
    CommittedState { index, state }.cache(&*disk)?;
    let mut log = LogStore::open(disk, LogConfig::default())?;
    block_on(async {
        log.save_vote(&Vote::new(TERM, voter.0)).await?;
        log.purge(last.into_raft()).await
    })
}
