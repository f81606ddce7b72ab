//! Opens a store: recovers its state, builds its parts from the bottom up, and starts its threads.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
};

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use weir_core::disk::{Disk, open_files::OpenFiles};
use weir_metadata::action_records::ResultEvents;

use super::LocalStore;
use crate::{
    admission::Admission,
    blocking::threads,
    checkpoint::Checkpointer,
    compressor::Compressor,
    compressor_control::CompressorControl,
    config::StoreConfig,
    error::OpenError,
    eviction::{
        Eviction, candidates::CandidateList, horizon::Horizon, permit::EvictionPermit,
        removal::Remover, shares::Shares,
    },
    files::OpenFileLimit,
    format_guard::FormatGuard,
    headroom::Headroom,
    maintenance::{Evictor, Maintenance},
    purge::Eraser,
    purged::Purged,
    read::{
        Reader, buffers::Buffers, decoded::DecodedCache, page_cache::PageCache, pool::ReadPool,
    },
    recovery::{Recovered, recover},
    rewind,
    scrub::{Replicas, Scrub},
    segments::queue::Queue,
    statistics::Statistics,
    uptime::Uptime,
    volume::Volume,
    write::{
        appender::{Appender, Tail},
        committer::Committer,
        file::FilePublisher,
        large::{CONCURRENT_WRITES, LargeWriter},
        small::SmallWriter,
    },
};

impl LocalStore {
    /// Opens the store in the root directory of `disk`, or creates an empty one. Blocks while it
    /// reads what was written since the last checkpoint.
    pub fn open(config: StoreConfig, disk: Arc<dyn Disk>) -> Result<Arc<Self>, OpenError> {
        Self::open_within(config, disk, OpenFiles::of_process(), true)
    }

    /// Like [`Self::open`], but for a cluster member. The store may have missed retention marks
    /// while it was closed, so it evicts nothing until [`Self::permit_eviction`] is called.
    pub fn open_member(config: StoreConfig, disk: Arc<dyn Disk>) -> Result<Arc<Self>, OpenError> {
        Self::open_within(config, disk, OpenFiles::of_process(), false)
    }

    pub(crate) fn open_within(
        config: StoreConfig,
        disk: Arc<dyn Disk>,
        open_files: OpenFiles,
        may_evict: bool,
    ) -> Result<Arc<Self>, OpenError> {
        config.check()?;
        let total = disk.total_bytes();
        let total = total.map_err(OpenError::io("cannot read the size of the volume"))?;
        let config = config.fitted_to(total);
        let load = || {
            let volume = Arc::new(Volume::new(disk.clone(), &config));
            recover(&config, &volume, open_files.segments).map(|recovered| (volume, recovered))
        };
        let (mut volume, mut recovered) = load()?;
        if rewind::is_due(&recovered) {
            if let Err(error) = rewind::rewind(volume, recovered) {
                tracing::warn!(%error, "cannot set the store's clock back; the next start tries again");
            }
            (volume, recovered) = load()?;
        }
        volume.refresh_limit(recovered.index.checkpoint_len());
        if let Some(notice) = volume.capacity_notice() {
            tracing::warn!("{notice}");
        }
        let large_files = OpenFileLimit::new(open_files.large_blobs);
        let mut store = Self::assemble(&config, volume, recovered, large_files, may_evict);
        *store.threads.get_mut() = store.start_threads(&config)?;
        Ok(Arc::new(store))
    }

    fn assemble(
        config: &StoreConfig,
        volume: Arc<Volume>,
        recovered: Recovered,
        open_files: OpenFileLimit,
        may_evict: bool,
    ) -> Self {
        let Recovered {
            time,
            clock,
            index,
            names,
            segments,
            leases,
            maintenance,
            quarantine,
        } = recovered;
        let statistics = Arc::new(Statistics::from(time));
        let queue = Arc::new(Queue::new());
        let purged = Arc::new(Purged::default());
        let control = Arc::new(CompressorControl::new(config.compression));
        let checkpointer = Arc::new(Checkpointer::new(
            volume.clone(),
            clock.clone(),
            index.clone(),
            leases.clone(),
        ));

        let headroom = Arc::new(Headroom::new(volume.clone(), index.clone()));
        let decoded = Arc::new(DecodedCache::new(clock.clone(), headroom.clone()));
        let reads = ReadPool::new(volume.clone());
        let reader = Arc::new(Reader {
            buffers: Buffers::default(),
            decoded: decoded.clone(),
            volume: volume.clone(),
            index: index.clone(),
            segments: segments.clone(),
            quarantine: quarantine.clone(),
            open_files: open_files.clone(),
            page_cache: PageCache::new(),
            pool: reads.clone(),
        });
        let scrub = Arc::new(Scrub::new(Replicas {
            volume: volume.clone(),
            clock: clock.clone(),
            index: index.clone(),
            segments: segments.clone(),
            quarantine: quarantine.clone(),
            reader: reader.clone(),
            control: control.clone(),
        }));

        let candidates = Arc::new(CandidateList::new(
            config.segment_bytes,
            index.clone(),
            segments.clone(),
        ));
        let uptime = Arc::new(Uptime {
            volume: volume.clone(),
            clock: clock.clone(),
            index: index.clone(),
            leases: leases.clone(),
            candidates: candidates.clone(),
            state: Mutex::default(),
            changing: Mutex::default(),
        });
        let horizon = Arc::new(Horizon::default());
        let shares = Arc::new(Shares::new(
            config.segment_bytes,
            volume.clone(),
            clock.clone(),
            index.clone(),
            segments.clone(),
        ));
        let remover = Arc::new(Remover {
            segment_bytes: config.segment_bytes,
            volume: volume.clone(),
            clock: clock.clone(),
            index: index.clone(),
            statistics: statistics.clone(),
            names: names.clone(),
            segments: segments.clone(),
            queue: queue.clone(),
            leases: leases.clone(),
            quarantine: quarantine.clone(),
            headroom: headroom.clone(),
            purged: purged.clone(),
            maintenance: maintenance.clone(),
            candidates: candidates.clone(),
            results: ResultEvents::default(),
            emptying: Mutex::default(),
        });
        let permit = Arc::new(EvictionPermit::new(may_evict));
        let eviction = Arc::new(Eviction {
            permit: permit.clone(),
            volume: volume.clone(),
            clock: clock.clone(),
            index: index.clone(),
            segments: segments.clone(),
            candidates: candidates.clone(),
            horizon: horizon.clone(),
            shares: shares.clone(),
            remover: remover.clone(),
        });
        let eraser = Arc::new(Eraser {
            decoded,
            remover: remover.clone(),
            volume: volume.clone(),
            index: index.clone(),
            names: names.clone(),
            segments: segments.clone(),
            queue: queue.clone(),
            purged: purged.clone(),
            maintenance: maintenance.clone(),
            compressor: control.clone(),
        });
        let guard = Arc::new(FormatGuard {
            volume: volume.clone(),
            names: names.clone(),
            control: control.clone(),
            is_written: false.into(),
        });
        let compressor = Arc::new(Compressor {
            segment_bytes: config.segment_bytes,
            control: control.clone(),
            volume: volume.clone(),
            clock: clock.clone(),
            index: index.clone(),
            names: names.clone(),
            segments: segments.clone(),
            queue: queue.clone(),
            checkpointer: checkpointer.clone(),
            reader: reader.clone(),
            remover: remover.clone(),
            guard: guard.clone(),
            postponed: Mutex::default(),
        });

        let admission = Arc::new(Admission {
            volume: volume.clone(),
            clock: clock.clone(),
            index: index.clone(),
            purged: purged.clone(),
            maintenance: maintenance.clone(),
            candidates: candidates.clone(),
            shares: shares.clone(),
            compressor: control,
            horizon,
            headroom,
            permit,
            retention_summary: Mutex::default(),
        });
        let small_writer = Arc::new(SmallWriter {
            guard: guard.clone(),
            volume: volume.clone(),
            clock: clock.clone(),
            index: index.clone(),
            queue: queue.clone(),
            leases: leases.clone(),
            admission: admission.clone(),
        });
        let publisher = Arc::new(FilePublisher {
            guard,
            durability: config.durability,
            volume: volume.clone(),
            clock: clock.clone(),
            index: index.clone(),
            statistics: statistics.clone(),
            names: names.clone(),
            leases: leases.clone(),
            purged: purged.clone(),
            maintenance: maintenance.clone(),
            candidates: candidates.clone(),
            admission: admission.clone(),
        });
        let large_writer = Arc::new(LargeWriter {
            volume: volume.clone(),
            index: index.clone(),
            admission: admission.clone(),
            publisher,
            reads,
            open_files,
            writes: Arc::new(Semaphore::new(threads(CONCURRENT_WRITES))),
        });

        Self {
            volume,
            clock,
            index,
            statistics,
            names,
            segments,
            queue,
            leases,
            checkpointer,
            quarantine,
            reader,
            purged,
            maintenance,
            candidates,
            shares,
            remover,
            eviction,
            admission,
            small_writer,
            large_writer,
            eraser,
            scrub,
            compressor,
            uptime,
            write_speed: Arc::default(),
            threads: Mutex::default(),
        }
    }

    fn start_threads(&self, config: &StoreConfig) -> Result<Vec<JoinHandle<()>>, OpenError> {
        let StoreConfig {
            durability,
            segment_bytes,
            ..
        } = *config;
        let evictor = Evictor::new(
            segment_bytes,
            self.volume.clone(),
            self.clock.clone(),
            self.eviction.clone(),
            self.admission.clone(),
        );
        let maintenance = Maintenance {
            segment_bytes,
            requests: self.maintenance.clone(),
            volume: self.volume.clone(),
            clock: self.clock.clone(),
            index: self.index.clone(),
            queue: self.queue.clone(),
            leases: self.leases.clone(),
            checkpointer: self.checkpointer.clone(),
            candidates: self.candidates.clone(),
            remover: self.remover.clone(),
            uptime: self.uptime.clone(),
            decoded: self.reader.decoded.clone(),
            evictor,
        };
        let committer = Committer {
            durability,
            volume: self.volume.clone(),
            clock: self.clock.clone(),
            index: self.index.clone(),
            statistics: self.statistics.clone(),
            leases: self.leases.clone(),
            speed: self.write_speed.clone(),
        };
        let (commit, pipeline) = committer.pipeline();
        let appender = Appender {
            durability,
            segment_bytes,
            volume: self.volume.clone(),
            clock: self.clock.clone(),
            index: self.index.clone(),
            segments: self.segments.clone(),
            queue: self.queue.clone(),
            purged: self.purged.clone(),
            maintenance: self.maintenance.clone(),
            candidates: self.candidates.clone(),
            headroom: self.admission.headroom.clone(),
            committer,
            pipeline,
            tail: Tail::default(),
        };
        let scrub = self.scrub.clone();
        let stall = self.volume.stall.clone();
        let compressor = self.compressor.clone();
        Ok(vec![
            spawn("store-maintain", move || maintenance.run())?,
            spawn("store-scrub", move || scrub.run())?,
            spawn("store-compress", move || compressor.run())?,
            spawn("store-append", move || appender.run())?,
            spawn("store-commit", commit)?,
            spawn("store-watchdog", move || stall.run())?,
        ])
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, OpenError> {
    thread::Builder::new()
        .name(name.into())
        .spawn(work)
        .map_err(OpenError::io("cannot start a thread of the store"))
}
