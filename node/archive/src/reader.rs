//! The archive as a source of blobs for this node, with a catalog that follows the bucket.
//!
//! A blob that is not in the index costs no request and no wait, so a bucket that is down affects
//! only the reads of evicted, archived blobs.

use std::{mem, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};
use weir_cache::sources::{BlobSource, SourceError, SourceStream};
use weir_core::{Digest, background::Task, blob::SMALL_BLOB_BYTES};
use weir_metadata::{
    ClusterState,
    archive::{BucketConfig, NO_ARCHIVE},
};

use super::{
    ArchiveParts, CANNOT_WRITE_BACKUPS,
    bucket::{Bucket, BucketError},
    catalog::{ANY_COPY, Catalog, Read},
    checks::Checks,
    marker,
    pack::PackFile,
    tables::Tables,
};
use crate::MAX_CHECK_PAUSE;

/// Minimum time between two listings that are triggered by reads.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);
/// Maximum time between two listings.
const REFRESH_INTERVAL: Duration = Duration::from_secs(86_400);
/// Shortest interval at which a node checks that it can read the bucket.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for the new listing that the fetch of an archived ref may have to wait for.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a blob read that waits for the first catalog after the node has started.
const FIRST_CATALOG_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after a failure during which reads fail immediately. The listing is then retried.
const DOWN_PAUSE: Duration = Duration::from_secs(3);

/// Reads blobs from the archive for this node. See the [module](self).
pub struct ArchiveReader {
    state: watch::Receiver<Arc<ClusterState>>,
    tables: Arc<Tables>,
    pub(super) checks: Arc<Checks>,
    /// Error that prevents this node from reading the bucket. This blocking mutex is never held
    /// across an await.
    trouble: Mutex<Option<BucketError>>,
    /// Error that prevents this node from writing backups. This blocking mutex is never held
    /// across an await.
    write_trouble: Mutex<Option<BucketError>>,
    /// Lock that is held while the catalog is refreshed.
    refreshing: tokio::sync::Mutex<()>,
    /// The current catalog. Receivers are notified at the end of every refresh, even a failed one.
    loaded: watch::Sender<Loaded>,
    wanted: Notify,
    /// Time and message of the last failure. This blocking mutex is never held across an await.
    last_failure: Mutex<Option<(Instant, String)>>,
}

#[derive(Clone, Default)]
struct Loaded {
    catalog: Option<Catalog>,
    /// The bucket that the catalog belongs to.
    config: Option<BucketConfig>,
    /// Start time of the last refresh, and its error if it failed.
    attempt: Option<(Instant, Option<BucketError>)>,
}

impl Loaded {
    fn catalog_of(&self, config: &BucketConfig) -> Option<Catalog> {
        self.catalog
            .clone()
            .filter(|_| self.config.as_ref() == Some(config))
    }
}

/// Returns the parts of the agreed state whose change requires a new listing.
fn version(state: &ClusterState) -> Option<(BucketConfig, u64, u64)> {
    let archive = state.archive.as_ref()?;
    let bucket = archive.config.bucket.clone();
    let progress = &archive.progress;
    Some((bucket, progress.packs, progress.pack_bytes))
}

impl ArchiveReader {
    pub(super) fn new(parts: &ArchiveParts) -> Self {
        let tables = Tables::new(Arc::clone(&parts.blobs), parts.memory_share() / 5);
        Self {
            state: parts.consensus.state(),
            tables: Arc::new(tables),
            checks: Arc::default(),
            trouble: Mutex::default(),
            write_trouble: Mutex::default(),
            refreshing: tokio::sync::Mutex::default(),
            loaded: watch::Sender::default(),
            wanted: Notify::new(),
            last_failure: Mutex::default(),
        }
    }

    /// Uses this client for a configuration, instead of opening one.
    #[cfg(test)]
    pub(super) fn use_bucket(&self, config: BucketConfig, bucket: Bucket) {
        let catalog = Some(self.empty_catalog(bucket));
        self.loaded
            .send_modify(|loaded| (loaded.catalog, loaded.config) = (catalog, Some(config)));
    }

    fn empty_catalog(&self, bucket: Bucket) -> Catalog {
        Catalog::empty(bucket, Arc::clone(&self.tables), Arc::clone(&self.checks))
    }

    /// Returns why this node cannot read the bucket or write backups, or an empty string if there
    /// is no problem.
    pub fn trouble(&self) -> String {
        match (&*self.trouble.lock(), &*self.write_trouble.lock()) {
            (Some(error), _) => error.to_string(),
            (None, Some(error)) => format!("{CANNOT_WRITE_BACKUPS} to the bucket: {error}"),
            (None, None) => String::new(),
        }
    }

    pub(super) fn set_write_trouble(&self, trouble: Option<BucketError>) {
        let was_failing = mem::replace(&mut *self.write_trouble.lock(), trouble.clone()).is_some();
        if let Some(error) = trouble.filter(|_| !was_failing) {
            tracing::warn!(%error, "this node cannot write backups to the archive; will retry");
        }
    }

    /// Keeps the catalog current, and checks this node's access, until the node stops.
    pub(super) async fn follow(self: Arc<Self>, task: Task) {
        let mut state = self.state.clone();
        let mut refresh_at = Instant::now();
        let mut idle_since = Instant::now();
        loop {
            let seen = version(&state.borrow());
            let run = task.begin();
            let is_due = Instant::now() >= refresh_at;
            let catalog = if is_due {
                self.refresh().await
            } else {
                self.current().await
            };
            let is_whole = catalog
                .as_ref()
                .is_ok_and(|catalog| catalog.unreachable.is_empty());
            // Tables may come from the cluster, so a listing does not show that objects can be
            // read.
            let probed = async { marker::probe(&catalog?.bucket).await }.await;
            let failure = probed.err().filter(|_| seen.is_some());
            run.end(failure.as_ref());
            let was_failing = mem::replace(&mut *self.trouble.lock(), failure.clone()).is_some();
            if let Some(error) = failure.as_ref().filter(|_| !was_failing) {
                tracing::warn!(%error, "this node cannot read the archive; will retry");
            }
            if is_due && is_whole {
                refresh_at = Instant::now() + REFRESH_INTERVAL;
            }
            sleep(REFRESH_PAUSE).await;
            if failure.is_some() || !is_whole {
                idle_since = Instant::now();
            }
            let pause = match failure {
                Some(_) => DOWN_PAUSE,
                None => idle_since.elapsed().clamp(PROBE_INTERVAL, MAX_CHECK_PAUSE),
            };
            let changed = async { state.wait_for(|now| version(now) != seen).await.is_ok() };
            tokio::select! {
                is_running = changed => if !is_running { return },
                () = self.wanted.notified() => {}
                () = sleep(pause) => continue,
            }
            (refresh_at, idle_since) = (Instant::now(), Instant::now());
        }
    }

    /// Lists the bucket, and returns the resulting catalog. The listing begins after this call.
    pub(super) async fn refresh(&self) -> Result<Catalog, BucketError> {
        let _guard = self.refreshing.lock().await;
        let Some((config, ..)) = version(&self.state.borrow()) else {
            self.loaded.send_replace(Loaded::default());
            return Err(BucketError::Failed(NO_ARCHIVE.into()));
        };
        let started = Instant::now();
        let known = self.loaded.borrow().catalog_of(&config);
        let refreshed = async {
            match known {
                Some(known) => known.refreshed().await,
                None => {
                    let empty = self.empty_catalog(Bucket::open(&config).await?);
                    empty.refreshed().await
                }
            }
        };
        let refreshed = refreshed.await;
        self.loaded.send_modify(|loaded| {
            loaded.attempt = Some((started, refreshed.as_ref().err().cloned()));
            if let Ok(catalog) = &refreshed {
                loaded.catalog = Some(catalog.clone());
                loaded.config = Some(config);
            }
        });
        refreshed
    }

    /// Removes a pack from the catalog until the next listing.
    pub(super) async fn forget(&self, pack: PackFile) {
        let _guard = self.refreshing.lock().await;
        self.loaded.send_modify(|loaded| {
            if let Some(catalog) = &mut loaded.catalog {
                catalog.index = Arc::new(catalog.index.retaining(|file| *file != pack).finish());
            }
        });
    }

    /// Returns a client for this bucket. Does not wait for a refresh, which may be stuck.
    pub(super) async fn bucket(&self, config: &BucketConfig) -> Result<Bucket, BucketError> {
        match self.loaded_bucket(config) {
            Some(bucket) => Ok(bucket),
            None => Bucket::open(config).await,
        }
    }

    /// Returns the client that this node's tasks share, once a listing of this bucket has
    /// succeeded.
    pub(super) fn loaded_bucket(&self, config: &BucketConfig) -> Option<Bucket> {
        Some(self.loaded.borrow().catalog_of(config)?.bucket)
    }

    /// Returns the current catalog, and loads one if there is none.
    pub(super) async fn current(&self) -> Result<Catalog, BucketError> {
        let known = self.loaded.borrow().catalog.clone();
        match known {
            Some(catalog) => Ok(catalog),
            None => self.refresh().await,
        }
    }

    /// Returns the current catalog. Waits for it only if the node has just started.
    async fn catalog(&self) -> Option<Catalog> {
        let mut loaded = self.loaded.subscribe();
        let first = loaded.wait_for(|loaded| loaded.catalog.is_some() || loaded.attempt.is_some());
        let loaded = timeout(FIRST_CATALOG_TIMEOUT, first).await.ok()?.ok()?;
        loaded.catalog.clone()
    }

    /// Requests a new listing, and returns its catalog. Concurrent callers share one listing.
    async fn newer_catalog(&self) -> Result<Catalog, SourceError> {
        self.check_up()?;
        let requested_at = Instant::now();
        let mut loaded = self.loaded.subscribe();
        self.wanted.notify_one();
        let newer = loaded.wait_for(|loaded| {
            loaded
                .attempt
                .as_ref()
                .is_some_and(|(at, _)| *at >= requested_at)
        });
        let newer = timeout(REFRESH_TIMEOUT, newer)
            .await
            .ok()
            .and_then(Result::ok);
        match newer.map(|loaded| loaded.clone()) {
            Some(Loaded {
                attempt: Some((_, Some(error))),
                ..
            }) => Err(self.failed(error)),
            Some(Loaded {
                catalog: Some(catalog),
                ..
            }) => Ok(catalog),
            _ => Err(self.failed("the list of packs is not available yet")),
        }
    }

    fn check_up(&self) -> Result<(), SourceError> {
        match &*self.last_failure.lock() {
            Some((at, cause)) if at.elapsed() < DOWN_PAUSE => {
                Err(SourceError::Failed(cause.clone()))
            }
            _ => Ok(()),
        }
    }

    fn failed(&self, cause: impl ToString) -> SourceError {
        *self.last_failure.lock() = Some((Instant::now(), cause.to_string()));
        SourceError::Failed(cause.to_string())
    }

    /// Returns the catalog if it may contain one of the blobs. Fails if the bucket is known to be
    /// down.
    async fn catalog_with(&self, blobs: &[Digest]) -> Result<Option<Catalog>, SourceError> {
        let has_any = |catalog: &Catalog| blobs.iter().any(|blob| catalog.may_have(*blob));
        match self.catalog().await.filter(has_any) {
            Some(catalog) => self.check_up().map(|()| Some(catalog)),
            None => Ok(None),
        }
    }

    /// Converts a read error, and records an outage. The rejection of one object is not an outage,
    /// as it must not block reads of other objects.
    fn read_failed(&self, error: BucketError) -> SourceError {
        self.wanted.notify_one();
        if error.is_rejection() {
            error.into()
        } else {
            self.failed(error)
        }
    }

    async fn read_all(&self, blobs: &[Digest]) -> Result<Read, SourceError> {
        let Some(catalog) = self.catalog_with(blobs).await? else {
            return Ok(Read::default());
        };
        let mut read = catalog
            .read(blobs)
            .await
            .map_err(|error| self.read_failed(error))?;
        let mut lost = blobs.to_vec();
        lost.retain(|blob| !read.blobs.contains_key(blob) && catalog.may_have(*blob));
        if !lost.is_empty() {
            // Garbage collection may have moved these blobs to other packs.
            let moved = self.newer_catalog().await?.read(&lost).await;
            let moved = moved.map_err(|error| self.read_failed(error))?;
            read.blobs.extend(moved.blobs);
            read.failure = moved.failure;
        }
        Ok(read)
    }
}

#[async_trait]
impl BlobSource for ArchiveReader {
    async fn read_batch(&self, blobs: &[Digest]) -> Vec<Result<Bytes, SourceError>> {
        let read = self.read_all(blobs).await;
        let result = |blob: &Digest| read.as_ref().map_err(Clone::clone)?.get(*blob);
        blobs.iter().map(result).collect()
    }

    async fn read(&self, blob: Digest) -> Result<SourceStream, SourceError> {
        if blob.size <= SMALL_BLOB_BYTES && !blob.is_empty_blob() {
            let bytes = self.read_all(&[blob]).await?.get(blob)?;
            return Ok(stream::iter([Ok(bytes)]).boxed());
        }
        let catalog = self.catalog_with(&[blob]).await?;
        match catalog.ok_or(SourceError::NotFound(blob))?.open(blob).await {
            Err(_) => self.newer_catalog().await?.open(blob).await,
            opened => opened,
        }
    }

    /// Callers expect the blobs to be archived, so a blob is reported as missing only after a new
    /// listing confirms it.
    async fn find_missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, SourceError> {
        let missing = match self.catalog().await {
            Some(catalog) => catalog.missing(blobs, ANY_COPY).await?,
            None => blobs.to_vec(),
        };
        if missing.is_empty() {
            return Ok(missing);
        }
        let catalog = self.newer_catalog().await?;
        Ok(catalog.missing(&missing, ANY_COPY).await?)
    }

    fn is_throttled(&self) -> bool {
        let loaded = self.loaded.borrow();
        (loaded.catalog.as_ref()).is_some_and(|catalog| catalog.bucket.is_throttled())
    }

    fn report_gap(&self, blob: Digest) {
        self.checks.note_gap(blob);
    }

    fn report_mismatch(&self, blob: Digest) {
        tracing::error!(%blob, "a blob of the archive is damaged; run `weir archive verify`");
    }

    async fn sort(&self, blobs: &mut [Digest]) {
        if let Some(catalog) = self.catalog().await
            && let Ok(places) = catalog.locate(blobs, ANY_COPY).await
        {
            let place = |blob: &Digest| {
                places
                    .get(blob)
                    .map(|(file, entry)| (file.id, entry.offset))
            };
            blobs.sort_by_cached_key(place);
        }
    }
}
