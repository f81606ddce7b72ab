//! Shared state of one store: its threads, uploads and reads work on it.

use std::{io, sync::Arc};

use futures::TryFutureExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use weir_cluster::{Error, results::ResultEvents};

use super::{
    StoreConfig,
    blob_store::blocking,
    eviction::{
        candidates::CandidateList, horizon::Horizon, shares::Shares, statistics::Statistics,
    },
    files::{FileNames, upload::WRITES_AT_ONCE},
    index::{Index, checkpoint, clock::Clock},
    leases::Leases,
    maintenance::Maintenance,
    purge::Purged,
    quarantine::Quarantine,
    scrub::Scrub,
    segments::{
        Segments,
        queue::{self, Queue},
    },
    volume::Volume,
};
use crate::open_files::OpenFiles;

/// Reads that wait for the disk at once. With [`WRITES_AT_ONCE`] this leaves 64 of Tokio's 512
/// blocking threads to the rest of the node, however long the disk hangs.
const READS_AT_ONCE: usize = 192;

pub(super) struct Core {
    pub(super) config: StoreConfig,
    pub(super) volume: Arc<Volume>,
    pub(super) clock: Clock,
    pub(super) statistics: Statistics,
    pub(super) index: Index,
    pub(super) leases: Leases,
    pub(super) segments: Segments,
    pub(super) candidates: CandidateList,
    pub(super) names: FileNames,
    pub(super) queue: Queue,
    pub(super) maintenance: Maintenance,
    pub(super) quarantine: Quarantine,
    pub(super) purged: Purged,
    pub(super) horizon: Horizon,
    pub(super) shares: Shares,
    /// Summary of what retention keeps, for people. A blocking mutex: held to copy it.
    pub(super) kept: Mutex<String>,
    pub(super) scrub: Scrub,
    /// Remembers which action results were evicted.
    pub(super) results: ResultEvents,
    /// Held while a checkpoint is written, since two would share a temporary file. A
    /// blocking mutex: only threads that may block write checkpoints.
    pub(super) checkpointing: Mutex<()>,
    /// Limits concurrent writes of large uploads.
    pub(super) writes: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    /// Limits the open files of large blobs.
    large_files: Arc<Semaphore>,
}

impl Core {
    pub(super) fn new(config: StoreConfig, volume: Volume, open_files: OpenFiles) -> Self {
        Self {
            config,
            volume: Arc::new(volume),
            clock: Clock::from(0),
            statistics: Statistics::from(0),
            index: Index::new(),
            leases: Leases::new(),
            segments: Segments::new(open_files.segments),
            candidates: CandidateList::default(),
            names: FileNames::new(),
            queue: Queue::new(),
            maintenance: Maintenance::default(),
            quarantine: Quarantine::default(),
            purged: Purged::default(),
            horizon: Horizon::default(),
            shares: Shares::default(),
            kept: Mutex::default(),
            scrub: Scrub::new(),
            results: ResultEvents::default(),
            checkpointing: Mutex::new(()),
            writes: Arc::new(Semaphore::new(WRITES_AT_ONCE)),
            reads: Arc::new(Semaphore::new(READS_AT_ONCE)),
            large_files: Arc::new(Semaphore::new(open_files.large_blobs)),
        }
    }

    /// Permits one more open file of a large blob. It does not wait: an upload needs several
    /// nodes, so uploads could wait for each other.
    pub(super) fn large_file_permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        self.large_files.clone().try_acquire_owned().map_err(|_| {
            let why = io::Error::other("raise this node's limit of open files");
            Error::io("too many large blobs are being transferred at once", why)
        })
    }

    /// Runs a read of the disk on a blocking thread. A stalled volume is still read, as a frozen
    /// file system can be, but nobody waits for a turn then.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let turn = match self.reads.clone().try_acquire_owned() {
            Ok(turn) => turn,
            Err(_) => {
                let turn = self.reads.clone().acquire_owned();
                let turn = turn.map_err(|_| queue::stopped());
                self.volume.unless_stalled(turn).await?
            }
        };
        blocking(move || {
            let _turn = turn;
            read()
        })
        .await
    }

    /// Adapts the space for blobs to the free space of the volume.
    pub(super) fn refresh_limit(&self) {
        self.volume.refresh_limit(checkpoint::size(&self.index));
    }
}
