//! First step of a node's start: its files on disk.

use std::sync::Arc;

use anyhow::Context;
use tracing::warn;
use weir_core::{disk::RealDisk, task::spawn_blocking};
use weir_raft::{CatchUp, LogStore, StateCache};
use weir_store::LocalStore;

use super::raft_files::RaftFiles;
use crate::{
    config::Config,
    data_dir::{Boots, DataDir, DataDirError},
};

/// The open files of a node, apart from the refs, which Raft opens in the background.
pub(super) struct Storage {
    pub(super) raft: RaftStorage,
    /// The last known cluster state.
    pub(super) state_cache: StateCache,
    pub(super) store: Arc<LocalStore>,
}

/// The open files that Raft needs.
pub struct RaftStorage {
    pub(super) files: Arc<RaftFiles>,
    pub(super) log: LogStore,
    pub(super) boots: Boots,
}

impl Storage {
    pub(super) async fn open(config: &Config, data: &DataDir) -> anyhow::Result<Self> {
        // Open the Raft files first, since that frees space on a full disk.
        let (raft, state_cache) = RaftStorage::open(data).await?;
        let store = open_store(config, data).await?;
        Ok(Self {
            raft,
            state_cache,
            store,
        })
    }
}

impl RaftStorage {
    /// Opens the files, and records this boot. Also returns the last known cluster state.
    pub async fn open(data: &DataDir) -> anyhow::Result<(Self, StateCache)> {
        let (files, state_cache, log) = RaftFiles::open(data).await?;
        let boots = begin_boot(data, &log)?;
        Ok((Self { files, log, boots }, state_cache))
    }
}

/// Records this boot in the boot log. If the node has lost its Raft log, also records that it must
/// not vote.
fn begin_boot(data: &DataDir, log: &LogStore) -> Result<Boots, DataDirError> {
    let mut boots = data.begin_boot()?;
    if log.is_unused() && boots.has_taken_part() {
        warn!(
            "the Raft log is gone; this node does not vote until it has reloaded it from the leader"
        );
        if boots.catch_up() != Some(CatchUp::LogLost)
            && let Err(error) = data.keep_state_without_log()
        {
            warn!(%error, "cannot preserve the applied state for `weir recover`");
        }
        boots.set_catch_up(Some(CatchUp::LogLost))?;
    }
    Ok(boots)
}

async fn open_store(config: &Config, data: &DataDir) -> anyhow::Result<Arc<LocalStore>> {
    let disk = Arc::new(RealDisk::new(&data.subfolder("blobs")?));
    let index_bytes = config.api.memory_shares().index;
    let config = config.store.clone();
    let cluster = data.identity().cluster;
    let open =
        move || LocalStore::open_member(config, disk).inspect(|store| store.set_cluster(cluster));
    let opened = spawn_blocking(open).await?;
    let store = opened.context("cannot open the blob store")?;
    store.limit_index(index_bytes);
    store.enable_compression();
    Ok(store)
}
