//! Shared state of one store: its threads, uploads and reads work on it.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use weir_cluster::results::ResultEvents;

use super::{
    StoreConfig,
    eviction::{
        candidates::CandidateList, horizon::Horizon, shares::Shares, statistics::Statistics,
    },
    files::{FileNames, upload::WRITES_AT_ONCE},
    index::{Index, checkpoint, clock::Clock},
    leases::Leases,
    maintenance::Maintenance,
    quarantine::Quarantine,
    scrub::Scrub,
    segments::{Segments, queue::Queue},
    volume::Volume,
};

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
}

impl Core {
    pub(super) fn new(config: StoreConfig, volume: Volume) -> Self {
        Self {
            config,
            volume: Arc::new(volume),
            clock: Clock::from(0),
            statistics: Statistics::from(0),
            index: Index::new(),
            leases: Leases::new(),
            segments: Segments::new(),
            candidates: CandidateList::default(),
            names: FileNames::new(),
            queue: Queue::new(),
            maintenance: Maintenance::default(),
            quarantine: Quarantine::default(),
            horizon: Horizon::default(),
            shares: Shares::default(),
            kept: Mutex::default(),
            scrub: Scrub::new(),
            results: ResultEvents::default(),
            checkpointing: Mutex::new(()),
            writes: Arc::new(Semaphore::new(WRITES_AT_ONCE)),
        }
    }

    /// Adapts the space for blobs to the free space of the volume.
    pub(super) fn refresh_limit(&self) {
        self.volume.refresh_limit(checkpoint::size(&self.index));
    }
}
