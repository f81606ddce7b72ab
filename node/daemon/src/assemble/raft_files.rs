//! Opens Raft's files when a node starts, with advice if they are damaged, and replaces them if
//! they have diverged from the cluster's.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, anyhow};
use arc_swap::ArcSwap;
use weir_core::{
    background::{self, Task},
    disk::{Disk, RealDisk, is_shortage},
    task::spawn_blocking,
};
use weir_journal::{JournalError, reserve::ReservedDisk};
use weir_raft::{LogConfig, LogStore, StartError, StateCache};

use crate::data_dir::{self, DataDir, RAFT};

/// Interval at which the disk space reserved for Raft is refilled.
const REFILL_INTERVAL: Duration = Duration::from_secs(10);

/// A snapshot is due when new entries take the volume's size divided by this number, at the latest.
const LOG_DIVISOR: u64 = 64;

/// The directory `raft/` of a running node.
pub(super) struct RaftFiles {
    data: PathBuf,
    name: String,
    disk: ArcSwap<ReservedDisk>,
    replaced: AtomicU64,
    /// The size of the file system, which an operator may enlarge at any time.
    volume_bytes: AtomicU64,
}

impl RaftFiles {
    /// Opens the files, and keeps Raft's disk reserve filled from now on.
    pub(super) async fn open(data: &DataDir) -> anyhow::Result<(Arc<Self>, StateCache, LogStore)> {
        let name = data.identity().name.clone();
        let (disk, state_cache, log) = open(&data.subfolder(RAFT)?, &name).await?;
        let files = Arc::new(Self {
            data: data.path().to_owned(),
            name,
            volume_bytes: AtomicU64::new(disk.total_bytes().unwrap_or(0)),
            disk: ArcSwap::from_pointee(disk),
            replaced: AtomicU64::new(0),
        });
        background::spawn("raft-reserve", |task| {
            Arc::clone(&files).refill_reserve(task)
        });
        Ok((files, state_cache, log))
    }

    pub(super) fn disk(&self) -> Arc<ReservedDisk> {
        self.disk.load_full()
    }

    /// Moves the log and the applied state aside, and opens an empty log. Raft must have stopped.
    pub(super) async fn replace(&self) -> anyhow::Result<LogStore> {
        let data = self.data.clone();
        let moving = move || data_dir::set_aside(&data);
        let preserved_dir = spawn_blocking(moving).await??;
        tracing::warn!(to = %preserved_dir.display(), "the Raft log and the applied state were set aside");
        let (disk, _, log) = open(&self.data.join(RAFT), &self.name).await?;
        self.disk.store(Arc::new(disk));
        self.replaced.fetch_add(1, Relaxed);
        Ok(log)
    }

    /// Returns the number of times that the files have been replaced.
    pub(super) fn replaced(&self) -> u64 {
        self.replaced.load(Relaxed)
    }

    pub(super) fn volume_bytes(&self) -> u64 {
        self.volume_bytes.load(Relaxed)
    }

    /// Refills the reserve when the disk has space again.
    async fn refill_reserve(self: Arc<Self>, task: Task) {
        loop {
            tokio::time::sleep(REFILL_INTERVAL).await;
            let _run = task.begin();
            let disk = self.disk();
            // A refill blocks on a file system call.
            let refilling = spawn_blocking(move || {
                disk.refill();
                disk.total_bytes()
            });
            match refilling.await {
                Ok(total) => self.volume_bytes.store(total.unwrap_or(0), Relaxed),
                Err(_) => return,
            }
        }
    }
}

/// Opens Raft's disk reserve, the cached cluster state, and the journal. If the journal is damaged,
/// the error includes advice.
async fn open(dir: &Path, name: &str) -> anyhow::Result<(ReservedDisk, StateCache, LogStore)> {
    let plain = RealDisk::new(dir);
    let opening = move || -> anyhow::Result<_> {
        let disk = ReservedDisk::open(Arc::new(plain), ReservedDisk::DEFAULT_BYTES)
            .context("cannot reserve disk space for Raft")?;
        // Check the cached cluster version first, because the log of a newer version may contain
        // entries that this program does not know.
        let state_cache = StateCache::load(&disk)?;
        let mut config = LogConfig::default();
        let share = disk
            .total_bytes()
            .map_or(u64::MAX, |number| number / LOG_DIVISOR);
        config.snapshot_bytes = config
            .snapshot_bytes
            .min(share.max(config.journal.segment_bytes));
        let log = LogStore::open(Arc::new(disk.clone()), config)?;
        Ok((disk, state_cache, log))
    };
    let opened = spawn_blocking(opening).await?;
    opened.map_err(|error| {
        let damaged = matches!(error.downcast_ref(), Some(JournalError::Damaged { .. }));
        let what = format!("cannot open the Raft journal in {}", dir.display());
        if !damaged {
            return error.context(what);
        }
        anyhow!("{what}: {error}. {}", rejoin_advice(name))
    })
}

/// Returns advice for a node whose Raft data is damaged: to rejoin as a new node.
fn rejoin_advice(name: &str) -> String {
    format!(
        "To fix it, run `weir node remove --dead {name}` on another node of the cluster, choose \
         an empty directory as node.data, and run `weir join`. The other nodes have the whole \
         cluster state, and this one fetches its blobs from them. If it is the only node, or the \
         majority is lost, run `weir recover` here instead"
    )
}

/// Converts a Raft startup error, adding advice where needed. Configuration and thread errors can
/// be fixed in place, but a node with a damaged snapshot has to rejoin.
pub(super) fn start_error(error: StartError, name: &str) -> anyhow::Error {
    match error {
        StartError::Config(_) | StartError::Threads(_) => error.into(),
        // Files that another version wrote, or that cannot be opened now, are not damaged.
        StartError::State(ref source) | StartError::Log(ref source)
            if is_shortage(source)
                || matches!(
                    source.kind(),
                    io::ErrorKind::Unsupported | io::ErrorKind::PermissionDenied
                ) =>
        {
            error.into()
        }
        damaged => anyhow!(
            "the cluster state on this node's disk cannot be read. {}: {:#}",
            rejoin_advice(name),
            anyhow::Error::from(damaged)
        ),
    }
}
